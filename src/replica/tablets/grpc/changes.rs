//! The client through which a daemon reads a tablet server's change records.
//!
//! `GrpcTablet::change_log` returns it. Each method is one call to the service in `cdc_service.rs`.

use async_trait::async_trait;
use std::time::Duration;
use tonic::{Code, Response, Status};
use untorn_api::access::Channel;
use untorn_api::limits::CALL_MS;
use untorn_api::proto::cdc as pb;
use untorn_api::proto::cdc::cdc_service_client::CdcServiceClient;
use untorn_api::proto::transport::describe;
use untorn_api::tablet::change_log::{
    ChangeLog, ChangeLogError, ChangePage, NotRunning, ReadChanges,
};
use untorn_core::record::{OpId, SourceTransactionId};

pub(super) struct GrpcChanges(pub(super) CdcServiceClient<Channel>);

impl GrpcChanges {
    /// Returns a client for one call. Its methods need `&mut self`, and cloning it is cheap.
    fn client(&self) -> CdcServiceClient<Channel> {
        self.0.clone()
    }
}

/// Awaits a response for at most [`CALL_MS`], and converts its error.
///
/// The service reports both trimmed records and collected rows as OUT_OF_RANGE, so both become
/// `TooOld`. Every other failure becomes `Unavailable`.
async fn await_response<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ChangeLogError> {
    match tokio::time::timeout(Duration::from_millis(CALL_MS), call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::OutOfRange => {
            Err(ChangeLogError::TooOld(status.message().into()))
        }
        Ok(Err(status)) => Err(ChangeLogError::Unavailable(describe(&status))),
        Err(_) => Err(ChangeLogError::Unavailable("the tablet server does not respond".into())),
    }
}

#[async_trait]
impl ChangeLog for GrpcChanges {
    async fn tablets(&self) -> Result<Vec<String>, ChangeLogError> {
        Ok(await_response(self.client().list_tablets(pb::ListTabletsRequest {})).await?.tablets)
    }

    async fn read(&self, request: ReadChanges) -> Result<ChangePage, ChangeLogError> {
        let request = pb::GetCdcRecordsRequest {
            tablet: request.tablet,
            reader: request.reader,
            after: Some(request.after.into()),
            acknowledged: request.acknowledged.map(Into::into),
            max_bytes: request.max_bytes as u64,
            wait_ms: u64::try_from(request.wait.as_millis()).unwrap_or(u64::MAX),
            need_schemas: request.need_schemas,
            history: String::new(),
            peek: request.peek,
        };
        let page = await_response(self.client().get_cdc_records(request)).await?;
        Ok(ChangePage {
            records: page.records,
            upto: page.upto.map(OpId::from).unwrap_or_default(),
            schemas: page.schemas,
        })
    }

    async fn subscribe(
        &self,
        tablet: &str,
        reader: Option<String>,
    ) -> Result<pb::SubscribeResponse, ChangeLogError> {
        let request = pb::SubscribeRequest {
            tablet: tablet.into(),
            peek: reader.is_none(),
            // The service rejects an empty name, even from a reader that only peeks.
            reader: reader.unwrap_or_else(|| "peek".into()),
        };
        await_response(self.client().subscribe(request)).await
    }

    async fn rows(
        &self,
        request: pb::GetRowsRequest,
    ) -> Result<pb::GetRowsResponse, ChangeLogError> {
        await_response(self.client().get_rows(request)).await
    }

    async fn check_transactions(
        &self,
        tablet: &str,
        transactions: Vec<SourceTransactionId>,
    ) -> Result<NotRunning, ChangeLogError> {
        let request = pb::CheckTransactionsRequest {
            tablet: tablet.into(),
            transactions: transactions.iter().map(Into::into).collect(),
        };
        let checked = await_response(self.client().check_transactions(request)).await?;
        let transactions = checked.not_running.into_iter().map(Into::into).collect();
        Ok(NotRunning { transactions, as_of: checked.as_of.map(OpId::from).unwrap_or_default() })
    }
}
