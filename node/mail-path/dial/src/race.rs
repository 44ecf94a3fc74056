//! Races the addresses of a server (RFC 8305), so that one whose packets vanish costs little time.

use std::{net::SocketAddr, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::timeout;

/// The time that an attempt has before the next one begins as well (RFC 8305 §5).
const HEAD_START: Duration = Duration::from_millis(250);

/// Limits the addresses that are tried, because strangers choose how many their servers have.
const ATTEMPTS_MAX: usize = 16;

/// Lets the families take turns, beginning with that of the first address (RFC 8305 §4).
#[must_use]
pub fn interleave(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_family = addresses.first().map(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| Some(address.is_ipv6()) == first_family);

    let mut interleaved = Vec::with_capacity(first.len() + second.len());
    for turn in 0..first.len().max(second.len()) {
        interleaved.extend(first.get(turn));
        interleaved.extend(second.get(turn));
    }
    interleaved
}

/// Returns the result of the first attempt that succeeds, and drops the others. An attempt begins
/// when another has failed, or when the previous one has had its head start. It may include a
/// handshake or more, and must limit its own time.
///
/// # Errors
/// Returns the errors of all attempts, in the order in which they failed.
pub async fn race<T, E>(
    attempts: impl IntoIterator<Item = impl Future<Output = Result<T, E>>>,
) -> Result<T, Vec<E>> {
    let mut waiting = attempts.into_iter().take(ATTEMPTS_MAX).fuse();
    let mut under_way = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        under_way.extend(waiting.next());
        match timeout(HEAD_START, under_way.next()).await {
            Ok(Some(Ok(result))) => return Ok(result),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            // The head start is over. The running attempts continue while the next one begins.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Races attempts that end after some milliseconds. Returns the result and its time.
    async fn raced(attempts: &[(u64, Result<u8, u8>)]) -> (Result<u8, Vec<u8>>, u128) {
        let begun = Instant::now();
        let attempts = attempts.iter().map(|(time, result)| async {
            sleep(Duration::from_millis(*time)).await;
            *result
        });
        (race(attempts).await, begun.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn next_attempt_begins_after_a_failure_or_the_head_start() {
        assert_eq!(raced(&[(200, Ok(1)), (0, Ok(2))]).await, (Ok(1), 200));
        assert_eq!(raced(&[(9_000, Ok(1)), (10, Ok(2))]).await, (Ok(2), 260));
        assert_eq!(raced(&[(10, Err(1)), (10, Ok(2))]).await, (Ok(2), 20));
        assert_eq!(raced(&[(900, Ok(1)), (10, Err(2))]).await, (Ok(1), 900));
        assert_eq!(raced(&[(900, Err(1)), (10, Err(2))]).await, (Err(vec![2, 1]), 900));
        assert_eq!(raced(&[]).await, (Err(vec![]), 0));
        assert_eq!(raced(&[(0, Err(1)); 99]).await.0, Err(vec![1; ATTEMPTS_MAX]));
    }

    #[test]
    fn families_take_turns() {
        let addresses = ["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"];
        let addresses = interleave(addresses.map(|text| text.parse().unwrap()).into());
        assert_eq!(addresses.iter().map(SocketAddr::port).collect::<Vec<_>>(), [1, 4, 2, 3]);
    }
}
