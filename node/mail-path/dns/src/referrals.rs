//! Tells referrals from answers (RFC 2308 §2.2). A server that offers this client no recursion
//! sends NOERROR without records, which says nothing about the name.
//!
//! hickory's pool reports such a response as "no records", and drops the flags that show the
//! difference. So responses are examined below the pool, in its connections.

use std::net::IpAddr;

use futures::{
    FutureExt as _, StreamExt as _, TryFutureExt as _, future::BoxFuture, stream::BoxStream,
};
use hickory_resolver::{
    ConnectionProvider, PoolContext,
    config::ConnectionConfig,
    net::{
        DnsError, NetError,
        xfer::{DnsExchange, DnsHandle},
    },
    proto::{
        op::{DnsRequest, DnsResponse, Message, ResponseCode},
        rr::{Record, RecordType},
    },
};

use crate::scoped::Sockets;

/// Opens connections on which a referral is an error with the code NOERROR.
#[derive(Clone)]
pub(super) struct Connections(pub(super) Sockets);

#[derive(Clone)]
pub(super) struct Connection(DnsExchange<Sockets>);

impl ConnectionProvider for Connections {
    type Conn = Connection;
    type FutureConn = BoxFuture<'static, Result<Connection, NetError>>;
    type RuntimeProvider = Sockets;

    fn new_connection(
        &self,
        ip: IpAddr,
        config: &ConnectionConfig,
        context: &PoolContext,
    ) -> Result<Self::FutureConn, NetError> {
        let opening = self.0.new_connection(ip, config, context)?;
        Ok(opening.map_ok(Connection).boxed())
    }

    fn runtime_provider(&self) -> &Sockets {
        &self.0
    }
}

impl DnsHandle for Connection {
    type Response = BoxStream<'static, Result<DnsResponse, NetError>>;
    type Runtime = Sockets;

    fn send(&self, request: DnsRequest) -> Self::Response {
        self.0.send(request).map(refuse_referral).boxed()
    }
}

fn refuse_referral(response: Result<DnsResponse, NetError>) -> Result<DnsResponse, NetError> {
    let response = response?;
    if is_referral(&response) {
        return Err(DnsError::ResponseCode(ResponseCode::NoError).into());
    }
    Ok(response)
}

/// Returns the first record of a type in the authority section.
fn authority(response: &Message, kind: RecordType) -> Option<&Record> {
    response.authorities.iter().find(|record| record.record_type() == kind)
}

/// Whether a response leaves the question to other servers, whether or not it names them.
fn is_referral(response: &Message) -> bool {
    let is_empty = response.response_code == ResponseCode::NoError && response.answers.is_empty();
    if !is_empty || response.truncation || authority(response, RecordType::SOA).is_some() {
        return false;
    }
    if !response.authoritative && !response.recursion_available {
        return true;
    }

    // A forwarder claims recursion for whatever it passes on. But some name servers of domains deny
    // a record with their own NS records instead of SOA, and those domains must still get mail.
    // So only the NS records of the root and of top-level domains count as a referral.
    match authority(response, RecordType::NS).map(|record| record.name.num_labels()) {
        Some(0) => true,
        Some(1) => !response.authoritative,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::{
        op::OpCode,
        rr::{
            Name, RData, Record,
            rdata::{NS, SOA},
        },
    };

    use super::*;

    #[test]
    fn referrals_differ_from_all_kinds_of_denial() {
        for (flags, zone, has_soa, expected) in [
            ("", Some("."), false, true),
            ("", Some("example.org."), false, true),
            ("", None, false, true),
            ("ra", Some("."), false, true),
            ("aa", Some("."), false, true),
            ("ra", Some("org."), false, true),
            ("ra", Some("example.org."), false, false),
            ("aa", Some("lan."), false, false),
            ("ra", None, false, false),
            ("aa", None, false, false),
            ("", Some("."), true, false),
            ("tc", None, false, false),
        ] {
            let mut response = Message::response(1, OpCode::Query);
            response.metadata.authoritative = flags == "aa";
            response.metadata.recursion_available = flags == "ra";
            response.metadata.truncation = flags == "tc";
            if let Some(zone) = zone {
                let zone = Name::from_ascii(zone).unwrap();
                response.add_authority(Record::from_rdata(zone, 60, RData::NS(NS(Name::root()))));
            }
            if has_soa {
                let soa = SOA::new(Name::root(), Name::root(), 1, 60, 60, 60, 60);
                response.add_authority(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
            }
            assert_eq!(is_referral(&response), expected, "{flags} {zone:?} {has_soa}");
            response.metadata.response_code = ResponseCode::NXDomain;
            assert!(!is_referral(&response));
        }
    }
}
