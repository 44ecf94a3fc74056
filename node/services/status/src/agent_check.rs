//! Answers HAProxy's agent check: each connection gets one line, which says whether the balancer
//! should send sessions to this node, and with what weight.
//!
//! | line | when |
//! | --- | --- |
//! | `up ready N%` | the node is ready; N falls with the load of the machine |
//! | `drain` | it is being drained, or not ready: sessions that exist may end, new ones go elsewhere |
//!
//! `ready` stands beside `up` because HAProxy remembers a `drain` until it hears `ready`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use ppsw_spool::env::descriptors;
use ppsw_sys::{
    files,
    limits::ACCEPT_BACK_OFF,
    net::{self, BindError},
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, sync::Semaphore, time::timeout};

use crate::readiness::{Question, Readiness};

/// Maximum number of checks at the same time. Balancers ask each node about once a second.
const AGENT_CHECKS_MAX: usize = 32;

/// Timeout for sending the answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Lowest weight of a ready node, in percent. A weight of 0 would act as a drain.
const AGENT_WEIGHT_MIN: u8 = 10;

/// The loads per core at which the weight begins to fall, and at which it reaches its minimum.
const BUSY_LOAD: f64 = 1.0;
const OVERLOAD: f64 = 3.0;

/// Answers checks on `address` until the future is dropped.
///
/// # Errors
/// Fails if it cannot listen on `address`.
pub async fn serve(address: SocketAddr, ready: Readiness) -> Result<(), BindError> {
    let socket = net::listen(address)?;
    let permits = Arc::new(Semaphore::new(AGENT_CHECKS_MAX));
    loop {
        let Ok((stream, balancer)) = descriptors::accept(&socket).await else {
            tokio::time::sleep(ACCEPT_BACK_OFF).await;
            continue;
        };
        // Too many checks: close the connection without an answer, which changes nothing at the
        // balancer.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let line = answer_line(&ready(Question::Agent(balancer.ip())), load_per_core());
        tokio::spawn(async move {
            // A failure is ignored, because the balancer soon asks again.
            let _ = timeout(ANSWER_TIMEOUT, send_line(stream, &line)).await;
            drop(permit);
        });
    }
}

/// Returns the answer: ready with a weight, or `drain` if there are reasons not to be ready.
fn answer_line(unready_reasons: &[String], load_per_core: f64) -> String {
    if unready_reasons.is_empty() {
        format!("up ready {}%\n", weight(load_per_core))
    } else {
        "drain\n".to_owned()
    }
}

/// Returns the weight in percent, which falls linearly between [`BUSY_LOAD`] and [`OVERLOAD`].
fn weight(load_per_core: f64) -> u8 {
    let headroom = f64::clamp((OVERLOAD - load_per_core) / (OVERLOAD - BUSY_LOAD), 0.0, 1.0);
    let min_weight = f64::from(AGENT_WEIGHT_MIN);
    let percent = min_weight + headroom * (100.0 - min_weight);
    // The clamp keeps this between 0 and 100.
    percent.round() as u8
}

fn load_per_core() -> f64 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    // Without /proc the load is unknown, so use the full weight.
    files::load_average().unwrap_or(0.0) / cores as f64
}

async fn send_line(mut stream: TcpStream, line: &str) -> std::io::Result<()> {
    stream.write_all(line.as_bytes()).await?;
    stream.shutdown().await
}

const _: () = assert!(AGENT_WEIGHT_MIN <= 100);
const _: () = assert!(ANSWER_TIMEOUT.as_secs() < Duration::from_secs(60).as_secs());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_falls_with_the_load() {
        assert_eq!(answer_line(&[], 0.0), "up ready 100%\n");
        assert_eq!(answer_line(&[], 1.0), "up ready 100%\n");
        assert_eq!(answer_line(&[], 2.0), "up ready 55%\n");
        assert_eq!(answer_line(&[], 40.0), "up ready 10%\n");
        assert_eq!(answer_line(&["draining".to_owned()], 0.0), "drain\n");
    }
}
