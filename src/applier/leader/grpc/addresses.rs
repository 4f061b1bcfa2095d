//! The candidate addresses of the transaction leader, and which of them currently leads.
//!
//! Daemons that share a transaction log elect one leader, and a remote puller is configured with
//! the addresses of all of them. `GrpcLeader` calls the current address, and searches the list when
//! a call fails or is slow.

use crate::limits::{LEADER_LOOKUP_AFTER, PEER_WAIT};
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::{sleep, timeout};
use tonic::Code;
use untorn_api::access::{Address, BadAddress, Channel};
use untorn_api::limits::{GRPC_MESSAGE_BYTES_MAX, HEARTBEAT_EVERY};
use untorn_api::proto::transaction::GetTransactionRecordRequest;
use untorn_api::proto::transaction::transaction_service_client::TransactionServiceClient;

/// One daemon that may be the leader.
#[derive(Debug)]
pub(super) struct LeaderAddress {
    pub(super) client: TransactionServiceClient<Channel>,
    pub(super) url: String,
}

impl LeaderAddress {
    fn new(server: Address) -> Result<Self, BadAddress> {
        let client = TransactionServiceClient::new(server.channel()?)
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        Ok(Self { client, url: server.to_string() })
    }

    /// Polls this address until a leader responds. A standby responds that it is unavailable.
    async fn wait_until_leader(&self) {
        loop {
            // Any cheap call would do. "Not found" is an answer that only a leader gives.
            let request = GetTransactionRecordRequest::default();
            match self.client.clone().get_transaction_record(request).await {
                Err(status) if status.code() != Code::NotFound => sleep(HEARTBEAT_EVERY).await,
                _ => return,
            }
        }
    }
}

/// A non-empty list of addresses.
#[derive(Debug)]
pub(super) struct LeaderAddresses {
    all: Vec<LeaderAddress>,
    /// The index in `all` of the last known leader; initially the first address.
    current: AtomicUsize,
}

impl LeaderAddresses {
    pub(super) fn new(first: Address, others: Vec<Address>) -> Result<Self, BadAddress> {
        let all =
            [first].into_iter().chain(others).map(LeaderAddress::new).collect::<Result<_, _>>()?;
        Ok(Self { all, current: AtomicUsize::new(0) })
    }

    /// Returns the address that calls are sent to.
    pub(super) fn current(&self) -> &LeaderAddress {
        &self.all[self.current.load(Ordering::Relaxed)]
    }

    /// Runs concurrently with a call, and returns if the call is slow and another address leads.
    /// This is needed because calls to a frozen leader hang instead of failing.
    pub(super) async fn wait_until_replaced(&self, called: &LeaderAddress) {
        sleep(LEADER_LOOKUP_AFTER).await;
        self.find_leader(|address| address.url != called.url).await;
    }

    /// Waits briefly for a successor after a failed call, so that the caller's next attempt reaches
    /// it.
    pub(super) async fn wait_for_successor(&self) {
        if self.all.len() > 1 {
            timeout(PEER_WAIT, self.find_leader(|_| true)).await.ok();
        }
    }

    /// Waits until one of the matching addresses leads, and makes it the current one.
    async fn find_leader(&self, is_candidate: impl Fn(&LeaderAddress) -> bool) {
        let mut probes = FuturesUnordered::new();
        for (index, address) in
            self.all.iter().enumerate().filter(|(_, address)| is_candidate(address))
        {
            probes.push(async move {
                address.wait_until_leader().await;
                index
            });
        }
        match probes.next().await {
            Some(index) => self.current.store(index, Ordering::Relaxed),
            // There is no candidate. Returning would tell the caller that a leader was found.
            None => std::future::pending().await,
        }
    }
}
