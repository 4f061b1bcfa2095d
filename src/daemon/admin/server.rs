//! The admin listener (gRPC and HTTP on one port) and the metrics listener. Both are futures that
//! the caller runs.

use super::changes::EmbeddedChanges;
use super::health::Health;
use super::history::History;
use super::local::{Registry, local_service};
use super::page;
use super::scan::{ScanAt, ScanError};
use super::summary::Summary;
use super::verify::VerifyError;
use super::{Inspect, RecopyError};
use crate::limits::{HISTORY_INTERVAL, SCANS_MAX};
use crate::telemetry;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Semaphore, TryAcquireError};
use tokio::time::{MissedTickBehavior, interval};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use untorn_api::access::{Keyring, Listener, Peer, audit, serve};
use untorn_api::proto::admin as proto;
use untorn_api::proto::admin::admin_service_server::{AdminService, AdminServiceServer};
use untorn_applier::{Retried, TransactionName};
use untorn_store::cdc_service::cdc_service;
use untorn_store::limits::GRPC_ROWS_BYTES_MAX;

/// How often histogram samples are drained into their buckets, so that they do not accumulate
/// between scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Serves AdminService, LocalService, the CdcService of embedded tablets, the status page and its
/// endpoints, `/livez` and `/readyz`, until `stop` completes and the calls in flight have finished.
/// Meanwhile, records the history that `/history` returns.
///
/// # Errors
/// The listener failed.
pub async fn admin(
    listener: impl Into<Listener>,
    inspect: Arc<dyn Inspect>,
    health: Health,
    installation: proto::Installation,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let history = Arc::new(Mutex::new(History::default()));
    let registry = Arc::new(Registry::default());
    let routes = routes(
        Arc::clone(&inspect),
        health,
        installation,
        Arc::clone(&history),
        Arc::clone(&registry),
    );
    let server = serve(listener.into(), routes, stop);
    tokio::select! {
        served = server => served.map_err(io::Error::other),
        () = record_history(&history, &*inspect) => Ok(()),
        () = registry.run_cleanup() => Ok(()),
    }
}

/// Takes a sample every few seconds.
async fn record_history(history: &Mutex<History>, inspect: &dyn Inspect) {
    let mut ticks = interval(HISTORY_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let status = inspect.status().await;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        history.lock().record(
            u64::try_from(now.as_millis()).unwrap_or_default(),
            &status,
            inspect.wal_retained(),
        );
    }
}

/// Returns the routes that [`admin`] serves to authorized callers.
pub fn routes(
    inspect: Arc<dyn Inspect>,
    health: Health,
    installation: proto::Installation,
    history: Arc<Mutex<History>>,
    registry: Arc<Registry>,
) -> Router {
    let service = AdminServiceServer::new(Service {
        inspect: Arc::clone(&inspect),
        installation,
        scans: Arc::new(Semaphore::new(SCANS_MAX)),
        verifications: Arc::new(Semaphore::new(1)),
    })
    .max_encoding_message_size(GRPC_ROWS_BYTES_MAX);
    let services = Routes::new(service)
        .add_service(local_service(Arc::clone(&inspect), registry))
        .add_service(cdc_service(Arc::new(EmbeddedChanges(Arc::clone(&inspect)))));
    let http = Router::new()
        .route("/status", get(status))
        .route("/explain/{transaction}", get(explain))
        .route("/waiting", get(waiting))
        .route("/", get(page::page))
        .with_state(inspect)
        .route("/history", get(async move || Json(&*history.lock()).into_response()))
        .merge(health.routes());
    // Without this fallback, every unknown path would get gRPC's response to an unknown service,
    // which has HTTP status 200.
    let unknown = async || StatusCode::NOT_FOUND;
    services.prepare().into_axum_router().merge(http).fallback(unknown)
}

/// Serves `/metrics`, `/summary`, `/livez` and `/readyz` until `stop` completes.
///
/// # Errors
/// The listener failed.
pub async fn metrics(
    listener: impl Into<Listener>,
    recorder: PrometheusHandle,
    health: Health,
    keys: Keyring,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let scrape_health = health.clone();
    let scrape_recorder = recorder.clone();
    let render = move || {
        let scrape_recorder = scrape_recorder.clone();
        let scrape_health = scrape_health.clone();
        let keys = keys.clone();
        async move {
            keys.set_gauges();
            if let Some(inspect) = scrape_health.inspect() {
                inspect.set_gauges().await;
            }
            (
                [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
                untorn_api::metrics::render(&scrape_recorder),
            )
        }
    };
    let summary_health = health.clone();
    let summary = async move || Json(Summary::of(&summary_health).await);
    let routes = health.routes().route("/metrics", get(render)).route("/summary", get(summary));
    let server = serve(listener.into(), routes, stop);
    let upkeep = async {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            recorder.run_upkeep();
        }
    };
    tokio::select! {
        served = server => served.map_err(io::Error::other),
        () = upkeep => Ok(()),
    }
}

async fn status(State(inspect): State<Arc<dyn Inspect>>) -> impl IntoResponse {
    Json(inspect.status().await)
}

/// Returns an array of the transactions that have waited longest.
async fn waiting(State(inspect): State<Arc<dyn Inspect>>) -> impl IntoResponse {
    Json(inspect.waiting().await)
}

/// Returns an array of all matching transactions, or 404 with an empty array if there are none. A
/// standby returns 503 and names the leader.
async fn explain(
    State(inspect): State<Arc<dyn Inspect>>,
    Path(transaction): Path<String>,
) -> impl IntoResponse {
    if let Some(redirect) = inspect.redirect() {
        return Err((StatusCode::SERVICE_UNAVAILABLE, redirect));
    }
    let explanations = inspect.explain(&transaction).await;
    let code = if explanations.is_empty() { StatusCode::NOT_FOUND } else { StatusCode::OK };
    Ok((code, Json(explanations)))
}

struct Service {
    inspect: Arc<dyn Inspect>,
    installation: proto::Installation,
    scans: Arc<Semaphore>,
    verifications: Arc<Semaphore>,
}

impl Service {
    /// A standby knows of no transactions, and must not report that there are none.
    fn reject_on_standby(&self) -> Result<(), Status> {
        self.inspect
            .redirect()
            .map_or(Ok(()), |redirect| Err(Status::failed_precondition(redirect)))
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
            let accepted = async { self.inspect.applier()?.accept_table(&table).await }.await;
            audit(peer.as_ref(), "skip", &format!("table {table}"), &accepted);
            let accepted = accepted.map_err(Status::failed_precondition)?;
            return Ok(Response::new(proto::SkipResponse { accepted, ..Default::default() }));
        }
        let skipped = self.inspect.skip(&transaction).await;
        let left_out = skipped.iter().flat_map(|skipped| &skipped.left_out);
        let subject = left_out
            .fold(transaction.clone(), |subject, part| format!("{subject}; omitted on {part}"));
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
            accepted: skipped.was_visible.then_some(transaction).into_iter().collect(),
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
        let proto::RecopyRequest { tablet, table, all } = request.into_inner();
        if all != (tablet.is_none() && table.is_none()) {
            return Err(Status::invalid_argument(
                "specify a source tablet, a table, or both; or only `all`",
            ));
        }
        let result = self.inspect.recopy(tablet.as_deref(), table.as_deref()).await;
        let subject: Vec<String> =
            tablet.into_iter().chain(table).chain(all.then(|| "all".to_owned())).collect();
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
        let cut = super::wal::cut(&*self.inspect, *request.get_ref()).await;
        audit(request.extensions().get::<Peer>(), "cut", "all source servers", &cut);
        cut.map(Response::new)
    }

    async fn promote(
        &self,
        request: Request<proto::PromoteRequest>,
    ) -> Result<Response<proto::PromoteResponse>, Status> {
        let report = super::wal::promote(&*self.inspect, *request.get_ref()).await;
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
        super::wal::wait_for(&*self.inspect, request.into_inner()).await?;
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
                ScanAt::Time(untorn_core::record::HybridTime::from_u64(time))
            }
        };
        let permit = Arc::clone(&self.scans).try_acquire_owned().map_err(|error| match error {
            TryAcquireError::NoPermits => scan_error_status(ScanError::Busy(SCANS_MAX)),
            TryAcquireError::Closed => Status::unavailable("the process is shutting down"),
        })?;
        let scan = self.inspect.scan(&request.table, at).await.map_err(scan_error_status)?;
        let header =
            proto::ScanHeader { columns: scan.columns.into_iter().map(Into::into).collect() };
        let mut sent = 0_u64;
        let mut failed = false;
        let rows = scan.rows.map(Some).chain(stream::iter([None])).filter_map(move |page| {
            // The permit is held until the last page is sent or the client disconnects.
            let _held = &permit;
            let part = match page {
                Some(Ok(rows)) => {
                    sent += rows.len() as u64;
                    let rows = rows.into_iter().map(Into::into).collect();
                    Some(Ok(proto::scan_response::Part::Rows(proto::ScanRows { rows })))
                }
                Some(Err(error)) => {
                    failed = true;
                    Some(Err(scan_error_status(error)))
                }
                // The end marker is sent only if every row was.
                None if failed => None,
                None => Some(Ok(proto::scan_response::Part::End(proto::ScanEnd { rows: sent }))),
            };
            std::future::ready(part)
        });
        let parts = stream::iter([Ok(proto::scan_response::Part::Header(header))]).chain(rows);
        Ok(Response::new(
            parts.map(|part| part.map(|part| proto::ScanResponse { part: Some(part) })).boxed(),
        ))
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

#[cfg(test)]
mod tests;
