//! The gRPC handlers of AdminService. The listener has already authorized each call. Calls that
//! change something are written to the audit log here.

use super::inspect::{Inspect, RecopyError};
use super::scan::{Scan, ScanAt, ScanError};
use super::wal;
use crate::limits::SCANS_MAX;
use crate::telemetry;
use crate::verify::VerifyError;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tonic::{Request, Response, Status};
use untorn_api::access::{Peer, audit};
use untorn_api::proto::admin as proto;
use untorn_api::proto::admin::admin_service_server::AdminService;
use untorn_api::proto::admin::scan_response::Part;
use untorn_applier::{Retried, TransactionName};
use untorn_core::record::HybridTime;

pub(super) struct Service {
    inspect: Arc<dyn Inspect>,
    installation: proto::Installation,

    /// Limits how many scans run at once.
    scans: Arc<Semaphore>,
    /// Has a single permit, which the running verification holds.
    verifications: Arc<Semaphore>,
}

impl Service {
    pub(super) fn new(inspect: Arc<dyn Inspect>, installation: proto::Installation) -> Self {
        Self {
            inspect,
            installation,
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            verifications: Arc::new(Semaphore::new(1)),
        }
    }

    /// Accepts the state of a table, as `untorn skip --table` requests.
    async fn skip_table(
        &self,
        peer: Option<&Peer>,
        table: &str,
    ) -> Result<proto::SkipResponse, Status> {
        let accepted = match self.inspect.applier() {
            Ok(applier) => applier.accept_table(table).await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        audit(peer, "skip", &format!("table {table}"), &accepted);
        let accepted = accepted.map_err(Status::failed_precondition)?;
        Ok(proto::SkipResponse { accepted, ..Default::default() })
    }

    async fn recopy_without_removed_rows(
        &self,
        tablet: Option<&str>,
        table: Option<&str>,
    ) -> Result<Vec<(String, String)>, RecopyError> {
        let applier =
            self.inspect.applier().map_err(|error| RecopyError::NotLeader(error.to_string()))?;
        let result = applier.recopy_without_removed_rows(tablet, table).await;
        result
            .map_err(|error| RecopyError::NotLeader(error.to_string()))?
            .map_err(RecopyError::Refused)
    }

    /// Fails on a standby, which knows of no transactions and must not report that there are none.
    fn reject_on_standby(&self) -> Result<(), Status> {
        match self.inspect.redirect() {
            Some(redirect) => Err(Status::failed_precondition(redirect)),
            None => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl AdminService for Service {
    async fn status(
        &self,
        request: Request<proto::StatusRequest>,
    ) -> Result<Response<proto::StatusResponse>, Status> {
        if request.get_ref().request_check
            && let Ok(applier) = self.inspect.applier()
        {
            applier.request_check();
        }
        Ok(Response::new(self.inspect.status().await.into()))
    }

    async fn explain(
        &self,
        request: Request<proto::ExplainRequest>,
    ) -> Result<Response<proto::ExplainResponse>, Status> {
        self.reject_on_standby()?;
        let transaction = request.into_inner().transaction;
        let explanations = self.inspect.explain(&transaction).await;
        if explanations.is_empty() {
            return Err(Status::not_found(format!("transaction {transaction} not found")));
        }
        Ok(Response::new(proto::ExplainResponse {
            explanations: explanations.into_iter().map(Into::into).collect(),
        }))
    }

    async fn skip(
        &self,
        request: Request<proto::SkipRequest>,
    ) -> Result<Response<proto::SkipResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let proto::SkipRequest { transaction, table } = request.into_inner();
        if let Some(table) = table {
            return self.skip_table(peer.as_ref(), &table).await.map(Response::new);
        }

        // Skipping loses data, so the audit line also records which parts were omitted.
        let skipped = self.inspect.skip(&transaction).await;
        let mut subject = transaction.clone();
        if let Ok(skipped) = &skipped {
            for part in &skipped.left_out {
                subject += &format!("; omitted on {part}");
            }
        }
        audit(peer.as_ref(), "skip", &subject, &skipped);
        let skipped = skipped.map_err(Status::failed_precondition)?;
        let to_proto = |name: TransactionName| proto::SkippedTransaction {
            transaction: name.transaction.to_string(),
            source_id: name.source_id,
        };
        Ok(Response::new(proto::SkipResponse {
            transaction: Some(to_proto(skipped.transaction)),
            dependents: skipped.dependents.into_iter().map(to_proto).collect(),
            left_out: skipped.left_out,
            accepted: if skipped.was_visible { vec![transaction] } else { Vec::new() },
        }))
    }

    async fn retry(
        &self,
        request: Request<proto::RetryRequest>,
    ) -> Result<Response<proto::RetryResponse>, Status> {
        self.reject_on_standby()?;
        let Retried { tablets, streams, copies } = self.inspect.retry().await;
        let subject = tablets
            .iter()
            .chain(&streams)
            .chain(&copies)
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(", ");
        audit(request.extensions().get::<Peer>(), "retry", &subject, &Ok::<_, Status>(()));
        Ok(Response::new(proto::RetryResponse { tablets, streams, copies }))
    }

    async fn waiting(
        &self,
        _: Request<proto::WaitingRequest>,
    ) -> Result<Response<proto::ExplainResponse>, Status> {
        let waiting = self.inspect.waiting().await;
        Ok(Response::new(proto::ExplainResponse {
            explanations: waiting.into_iter().map(Into::into).collect(),
        }))
    }

    async fn log_filter(
        &self,
        request: Request<proto::LogFilterRequest>,
    ) -> Result<Response<proto::LogFilterResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        if let Some(filter) = request.into_inner().filter {
            let set = telemetry::set_filter(&filter);
            audit(peer.as_ref(), "log-level", &filter, &set);
            set.map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        Ok(Response::new(proto::LogFilterResponse { filter: telemetry::filter() }))
    }

    async fn recopy(
        &self,
        request: Request<proto::RecopyRequest>,
    ) -> Result<Response<proto::RecopyResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let proto::RecopyRequest { tablet, table, all, delete_removed_rows } = request.into_inner();

        // A rebuild has to be requested explicitly, so that an empty request cannot start one.
        if all != (tablet.is_none() && table.is_none()) {
            return Err(Status::invalid_argument(
                "specify a source tablet, a table, or both; or only `all`",
            ));
        }
        let result = if delete_removed_rows {
            self.recopy_without_removed_rows(tablet.as_deref(), table.as_deref()).await
        } else {
            self.inspect.recopy(tablet.as_deref(), table.as_deref()).await
        };
        let mut subject: Vec<String> = tablet.into_iter().chain(table).collect();
        if all {
            subject.push("all".to_owned());
        }
        if delete_removed_rows {
            subject.push("without the rows of removed servers".to_owned());
        }
        audit(peer.as_ref(), "recopy", &subject.join(" "), &result);
        let copies = result.map_err(|error| match error {
            RecopyError::Refused(_) => Status::invalid_argument(error.to_string()),
            RecopyError::NotLeader(_) => Status::failed_precondition(error.to_string()),
        })?;
        let tables =
            copies.into_iter().map(|(tablet, table)| proto::RecopiedTable { tablet, table });
        Ok(Response::new(proto::RecopyResponse { tables: tables.collect() }))
    }

    async fn cut(
        &self,
        request: Request<proto::CutRequest>,
    ) -> Result<Response<proto::CutResponse>, Status> {
        let cut = wal::cut(&*self.inspect, *request.get_ref()).await;
        audit(request.extensions().get::<Peer>(), "cut", "all source servers", &cut);
        cut.map(Response::new)
    }

    async fn promote(
        &self,
        request: Request<proto::PromoteRequest>,
    ) -> Result<Response<proto::PromoteResponse>, Status> {
        let report = wal::promote(&*self.inspect, *request.get_ref()).await;
        let subject = match &report {
            Ok(report) if report.promoted_at.is_empty() => "a check only",
            _ => request.get_ref().action().as_str_name(),
        };
        audit(request.extensions().get::<Peer>(), "promote", subject, &report);
        report.map(Response::new)
    }

    async fn identify(
        &self,
        _: Request<proto::IdentifyRequest>,
    ) -> Result<Response<proto::Installation>, Status> {
        Ok(Response::new(self.installation.clone()))
    }

    async fn wait_for(
        &self,
        request: Request<proto::WaitForRequest>,
    ) -> Result<Response<proto::WaitForResponse>, Status> {
        wal::wait_for(&*self.inspect, request.into_inner()).await?;
        Ok(Response::new(proto::WaitForResponse {}))
    }

    type ScanStream = BoxStream<'static, Result<proto::ScanResponse, Status>>;

    async fn scan(
        &self,
        request: Request<proto::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let request = request.into_inner();
        let at = match request.at {
            None | Some(proto::scan_request::At::Safe(_)) => ScanAt::Safe,
            Some(proto::scan_request::At::Latest(_)) => ScanAt::Latest,
            Some(proto::scan_request::At::HybridTime(time)) => {
                ScanAt::Time(HybridTime::from_u64(time))
            }
        };
        let permit = Arc::clone(&self.scans).try_acquire_owned().map_err(|error| match error {
            TryAcquireError::NoPermits => scan_error_status(ScanError::Busy(SCANS_MAX)),
            TryAcquireError::Closed => Status::unavailable("the process is shutting down"),
        })?;
        let scan = self.inspect.scan(&request.table, at).await.map_err(scan_error_status)?;
        Ok(Response::new(scan_messages(scan, permit)))
    }

    async fn verify_tables(
        &self,
        _: Request<proto::VerifyTablesRequest>,
    ) -> Result<Response<proto::VerifyTablesResponse>, Status> {
        let tables = self.inspect.verify_tables().await.map_err(verify_error_status)?;
        Ok(Response::new(proto::VerifyTablesResponse { tables }))
    }

    type VerifyStream = BoxStream<'static, Result<proto::VerifyResponse, Status>>;

    async fn verify(
        &self,
        request: Request<proto::VerifyRequest>,
    ) -> Result<Response<Self::VerifyStream>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let table = request.into_inner().table;
        // Only one verification runs at a time, because each holds checksums of a complete table in
        // memory.
        let permit = Arc::clone(&self.verifications).try_acquire_owned();
        let permit = permit.map_err(|_| "a verification is already running; wait for it to finish");
        // Verification changes nothing, but it reads every row of servers that others depend on, so
        // its start is audited.
        audit(peer.as_ref(), "verify", &table, &permit);
        let permit = permit.map_err(Status::resource_exhausted)?;
        let events = self.inspect.verify(&table);
        let messages = events.map(move |event| {
            // This moves the permit into the closure, so that it is held until the stream is
            // dropped.
            let _held = &permit;
            event.map(Into::into).map_err(verify_error_status)
        });
        Ok(Response::new(messages.boxed()))
    }
}

fn verify_error_status(error: VerifyError) -> Status {
    let text = error.to_string();
    match error {
        VerifyError::NotReady(_) | VerifyError::NotReadable => Status::failed_precondition(text),
        VerifyError::UnknownTable(_) => Status::not_found(text),
        VerifyError::Source(_) | VerifyError::Tablet(_) => Status::unavailable(text),
    }
}

fn scan_error_status(error: ScanError) -> Status {
    let text = error.to_string();
    match error {
        ScanError::NotReady(_) => Status::failed_precondition(text),
        ScanError::UnknownTable(_) => Status::not_found(text),
        ScanError::NotServed(_) => Status::out_of_range(text),
        ScanError::Busy(_) => Status::resource_exhausted(text),
        ScanError::Failed(_) => Status::unavailable(text),
    }
}

/// Turns a scan into its messages: a header, the pages of rows, and an end marker with the number
/// of rows, by which the client recognizes a complete response.
fn scan_messages(
    scan: Scan,
    permit: OwnedSemaphorePermit,
) -> BoxStream<'static, Result<proto::ScanResponse, Status>> {
    let header = proto::ScanHeader { columns: scan.columns.into_iter().map(Into::into).collect() };

    // `None` follows the last page.
    let pages = scan.rows.map(Some).chain(stream::iter([None]));
    let mut rows_sent = 0_u64;
    let mut has_failed = false;
    let body = pages.filter_map(move |page| {
        // The permit is held until the last page is sent or the client disconnects.
        let _held = &permit;
        let part = match page {
            Some(Ok(rows)) => {
                rows_sent += rows.len() as u64;
                let rows = rows.into_iter().map(Into::into).collect();
                Some(Ok(Part::Rows(proto::ScanRows { rows })))
            }
            Some(Err(error)) => {
                has_failed = true;
                Some(Err(scan_error_status(error)))
            }
            // The end marker is sent only if every row was.
            None if has_failed => None,
            None => Some(Ok(Part::End(proto::ScanEnd { rows: rows_sent }))),
        };
        std::future::ready(part)
    });

    let parts = stream::iter([Ok(Part::Header(header))]).chain(body);
    parts.map(|part| Ok(proto::ScanResponse { part: Some(part?) })).boxed()
}
