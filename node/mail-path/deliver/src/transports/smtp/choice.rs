//! Chooses among equally preferred addresses, so that a silent one delays no mail.

use futures::{StreamExt as _, stream::FuturesUnordered};
use ppsw_client::{
    hosts::{AddressPicker, HostAddress},
    race::{RacedConnector, Rival, race},
};
use ppsw_sys::limits::CONNECT_TIMEOUT;
use tokio::sync::OwnedSemaphorePermit;

use super::{Path, Transmission, Transmitter};

pub(super) struct ChosenHost {
    pub(super) candidate: HostAddress,
    /// Holds the connection, if the host was chosen by a race.
    pub(super) raced: Option<RacedConnector>,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Transmitter {
    /// Chooses the next address, and waits until its limit on transactions allows one more.
    pub(super) async fn next_host(
        &self,
        transmission: &Transmission<'_>,
        path: Path,
        picker: &mut AddressPicker,
    ) -> Option<ChosenHost> {
        let may_try = |host: &HostAddress| self.may_try(transmission, path, host);
        let is_prompt =
            |host: &HostAddress| may_try(host) && !self.late_hosts.contains(host.address);
        let mut first = picker.next(may_try)?;
        if self.late_hosts.contains(first.address)
            && let Some(twin) = picker.rivals(&first, is_prompt).into_iter().next()
        {
            picker.swap_with(first, &twin);
            first = twin;
        }
        let permit = self.host_permits.acquire(first.address, transmission.is_own).await;
        // A race needs this node to connect itself. An address with an idle session needs none.
        let may_race = transmission.destination.client.via.is_none()
            && path == Path::Direct
            && !self.pool.has_idle_session(first.address);
        let twins = if may_race { picker.rivals(&first, is_prompt) } else { Vec::new() };
        if twins.is_empty() {
            return Some(ChosenHost { candidate: first, raced: None, permit });
        }

        let (winner, raced) = Box::pin(self.race(transmission, &first, &twins)).await;
        if winner.address == first.address {
            return Some(ChosenHost { candidate: first, raced, permit });
        }
        drop(permit);
        picker.swap_with(first, &winner);
        let permit = self.host_permits.acquire(winner.address, transmission.is_own).await;
        Some(ChosenHost { candidate: winner, raced, permit })
    }

    /// Returns the host that connects first, unless it then fails to greet while another one does.
    async fn race(
        &self,
        transmission: &Transmission<'_>,
        first: &HostAddress,
        twins: &[HostAddress],
    ) -> (HostAddress, Option<RacedConnector>) {
        let rivals = Vec::from_iter(twins.iter().filter_map(|host| {
            let ends = self.connection_addresses(transmission, host)?;
            Some(Rival { ends, has_idle_session: self.pool.has_idle_session(host.address) })
        }));
        let Some(ends) =
            rivals.first().and_then(|_| self.connection_addresses(transmission, first))
        else {
            return (first.clone(), None);
        };
        let raced = race(&self.connector, ends, &rivals, CONNECT_TIMEOUT).await;
        let winner = twins.iter().find(|it| it.address == raced.to).unwrap_or(first);

        let others = twins.iter().chain([first]).filter(|it| it.address != winner.address);
        // With implicit TLS, the client speaks first.
        if !transmission.destination.client.implicit_tls
            && let Some(twin) =
                raced.await_greeting(self.first_to_answer(transmission, others.collect())).await
        {
            self.late_hosts.note(winner.address);
            return (twin.clone(), None);
        }
        (winner.clone(), Some(raced))
    }

    /// Returns the first of the hosts with which a whole session can be opened.
    async fn first_to_answer<'h>(
        &self,
        transmission: &Transmission<'_>,
        hosts: Vec<&'h HostAddress>,
    ) -> Option<&'h HostAddress> {
        let mut sessions = FuturesUnordered::new();
        for host in hosts {
            sessions.push(async move {
                let connection = self.connection_key(transmission, host, Path::Direct).ok()?;
                self.open_and_quit(&connection, &host.name, CONNECT_TIMEOUT).await.ok()?;
                Some(host)
            });
        }
        loop {
            if let Some(host) = sessions.next().await? {
                return Some(host);
            }
        }
    }
}
