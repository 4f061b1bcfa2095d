//! Finds a working server among several addresses, without waiting for a silent one.
//!
//! Attempts start one after another, and run concurrently. The next one starts when an attempt
//! fails or after a short delay. `login` and the transaction log's connections use this.

use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The order and pace in which addresses are tried.
pub struct Search {
    /// The number of addresses.
    pub count: usize,
    /// The index of the address to begin with.
    pub first: usize,
    /// How long to wait for a response before also trying the next address.
    pub next_after: Duration,
    /// For how long an address that is not ready is tried again while another one is silent.
    pub repeat_for: Duration,
}

impl Search {
    /// Returns the first connection that succeeds, with its address's index. A slow attempt
    /// continues alongside the later ones, so `connect` needs its own timeout. `is_not_ready`
    /// selects the failures that may end at any moment, such as that of an unpromoted standby.
    ///
    /// # Errors
    /// The last failure of each address, by index.
    pub async fn run<T, E, F: Future<Output = Result<T, E>>>(
        self,
        connect: impl Fn(usize) -> F,
        is_not_ready: impl Fn(&E) -> bool,
    ) -> Result<(usize, T), BTreeMap<usize, E>> {
        let mut waiting =
            VecDeque::from_iter((0..self.count).map(|n| (self.first + n) % self.count));
        let mut running = FuturesUnordered::new();
        let mut failures = BTreeMap::new();
        let started_at = Instant::now();
        loop {
            if let Some(index) = waiting.pop_front() {
                failures.remove(&index);
                let connecting = connect(index);
                running.push(async move { (index, connecting.await) });
            }
            match timeout(self.next_after, running.next()).await {
                Ok(Some((index, Ok(connection)))) => return Ok((index, connection)),
                Ok(Some((index, Err(failure)))) => {
                    failures.insert(index, failure);
                }
                // No attempt is running or waiting, so every address has failed.
                Ok(None) => return Err(failures),
                // The silent address may be a failed primary, whose standby has been promoted by
                // now.
                Err(_) if waiting.is_empty() && started_at.elapsed() < self.repeat_for => {
                    let not_ready = failures.iter().filter(|(_, failure)| is_not_ready(failure));
                    waiting.extend(not_ready.map(|(index, _)| *index));
                }
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::future::pending;

    /// Each address gives its responses in turn, and then is silent.
    async fn search(
        first: usize,
        responses: &[&[&'static str]],
    ) -> Result<usize, Vec<&'static str>> {
        let left = RefCell::new(Vec::from_iter(responses.iter().map(|each| each.iter())));
        let connect = async |index: usize| {
            let response = left.borrow_mut()[index].next();
            match response {
                Some(&"ok") => Ok(()),
                Some(failure) => Err(*failure),
                None => pending().await,
            }
        };
        let next_after = Duration::from_millis(5);
        let repeat_for = Duration::MAX;
        let search = Search { count: responses.len(), first, next_after, repeat_for };
        let found = search.run(connect, |failure| *failure == "standby").await;
        found.map(|(index, ())| index).map_err(|failures| failures.into_values().collect())
    }

    #[tokio::test]
    async fn silent_addresses_are_passed_and_standbys_are_asked_again() {
        assert_eq!(search(1, &[&["ok"], &["ok"]]).await, Ok(1));
        assert_eq!(search(1, &[&["ok"], &[], &["refused"]]).await, Ok(0));
        assert_eq!(
            search(0, &[&[], &["refused", "ok"], &["standby", "standby", "ok"]]).await,
            Ok(2)
        );
        assert_eq!(search(1, &[&["refused"], &["standby"]]).await, Err(vec!["refused", "standby"]));
    }
}
