//! The client for Postfix's policy delegation protocol: a request is lines of `name=value` and an
//! empty line, and so is its answer.

use std::{io, sync::Arc};

use metrics::counter;
use ppsw_base::{Cache, lru_cache};
use ppsw_dial::Dialer;
use ppsw_policy::{PolicyService, ServiceAnswer};
use tokio::time::timeout;

use crate::{connection::Connection, failure::FilterError, server::Server};

/// Connections to one service: as many as Postfix has server processes by default.
const CONNECTIONS_MAX: usize = 100;

/// Limits of an answer. Services send a single attribute.
const LINE_BYTES_MAX: u64 = 8 * 1024;
const LINES_MAX: usize = 100;

/// Servers are forgotten beyond this number, so that changes of the policy leave nothing behind.
const SERVERS_KNOWN_MAX: u64 = 1_000;

/// The policy services that a node talks to.
#[derive(Debug)]
pub struct PolicyServices {
    dialer: Arc<dyn Dialer>,
    servers: Cache<String, Arc<Server<Connection>>>,
}

impl PolicyServices {
    #[must_use]
    pub fn new(dialer: Arc<dyn Dialer>) -> Self {
        Self { dialer, servers: lru_cache(SERVERS_KNOWN_MAX) }
    }

    /// Sends a complete request. Returns within the timeout of the service.
    pub async fn ask(&self, service: &PolicyService, request: &str) -> ServiceAnswer {
        let server = self.server(&service.server);
        let attempt = async {
            if !server.may_ask() {
                return Err(FilterError::CircuitOpen);
            }
            timeout(service.timeout, ask(&server, service, request)).await?
        };
        let (result_label, answer) = match attempt.await {
            Ok(action) => {
                server.succeeded();
                ("answered", ServiceAnswer::Action(action))
            }
            // A demo node asks no services. `DUNNO` is the action that makes no decision.
            Err(FilterError::SwitchedOff) => return ServiceAnswer::Action("DUNNO".to_owned()),
            Err(failure) => {
                if !matches!(failure, FilterError::CircuitOpen) {
                    server.failed();
                    tracing::warn!(server = service.server, "policy service failed: {failure}");
                }
                ("failed", ServiceAnswer::Failed(failure.to_string()))
            }
        };

        let server = service.server.clone();
        counter!("ppsw_policy_service_requests_total", "server" => server, "result" => result_label)
            .increment(1);
        answer
    }

    fn server(&self, address: &str) -> Arc<Server<Connection>> {
        self.servers.get_with_by_ref(address, || {
            Arc::new(Server::new(&self.dialer, address, CONNECTIONS_MAX))
        })
    }
}

/// Sends a request on an idle connection if there is one, and otherwise on a new one.
async fn ask(
    server: &Server<Connection>,
    service: &PolicyService,
    request: &str,
) -> Result<String, FilterError> {
    let _permit = server.permit(service.timeout).await?;
    if let Some(connection) = server.idle(|_| true) {
        match exchange(server, connection, request).await {
            // The service may close an idle connection at any time.
            Err(FilterError::Broken(_)) => {}
            result => return result,
        }
    }
    let connection = Connection::open(&*server.dialer, &server.address, service.timeout).await?;
    exchange(server, connection, request).await
}

/// Returns the action of the answer, and keeps the connection for the next request.
async fn exchange(
    server: &Server<Connection>,
    mut connection: Connection,
    request: &str,
) -> Result<String, FilterError> {
    connection.write(request.as_bytes()).await?;
    let mut action = None;
    for _ in 0..LINES_MAX {
        let line = connection.read_line(LINE_BYTES_MAX).await?;
        let line = line.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let line = str::from_utf8(&line).map_err(|_| FilterError::answer(&line))?;
        match line.trim_end_matches('\r').split_once('=') {
            Some(("action", value)) => action = Some(value.to_owned()),
            Some(_) => {}
            None if line.trim().is_empty() => {
                let action = action.ok_or_else(|| FilterError::Answer("no action".to_owned()))?;
                // Unread input would be taken for the answer to the next request.
                if !connection.has_unread_input() {
                    server.keep(connection);
                }
                return Ok(action);
            }
            None => return Err(FilterError::answer(line.as_bytes())),
        }
    }
    Err(FilterError::Answer(format!("more than {LINES_MAX} attributes")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::TcpStream,
    };

    use super::*;
    use crate::testing::{close, garbage, hang, nobody, server};

    const REQUEST: &str = "request=smtpd_access_policy\n\n";

    fn service(server: String, timeout: Duration) -> PolicyService {
        PolicyService { server, timeout, context: String::new(), default_action: String::new() }
    }

    /// Answers two requests with their numbers, and then closes the connection.
    async fn twice(stream: TcpStream) {
        let mut stream = BufReader::new(stream);
        for number in 1..=2 {
            let mut request = String::new();
            while !request.ends_with("\n\n") {
                if stream.read_line(&mut request).await.unwrap_or(0) == 0 {
                    return;
                }
            }
            let answer = format!("other=x\naction=REJECT a={number}\n\n");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    }

    async fn cut(mut stream: TcpStream) {
        stream.write_all(b"action=OK\n").await.unwrap();
        stream.shutdown().await.unwrap();
        hang(stream).await;
    }

    #[tokio::test]
    async fn connections_are_reused_until_the_service_closes_them() {
        let services = PolicyServices::new(crate::testing::dialer());
        let service = service(server(twice).await, Duration::from_secs(60));
        for number in [1, 2, 1] {
            let expected = ServiceAnswer::Action(format!("REJECT a={number}"));
            assert_eq!(services.ask(&service, REQUEST).await, expected);
        }
    }

    #[tokio::test]
    async fn only_complete_answers_count() {
        let (closing, cutting) = (server(close).await, server(cut).await);
        for address in [closing, cutting, server(garbage).await, server(hang).await, nobody().await]
        {
            let service = service(address, Duration::from_millis(200));
            let answer = PolicyServices::new(crate::testing::dialer()).ask(&service, REQUEST).await;
            assert!(matches!(answer, ServiceAnswer::Failed(_)), "{answer:?}");
        }
    }
}
