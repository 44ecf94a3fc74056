//! Makes new clients of a listener wait, without refusing them.
//!
//! A closed gate drops the first packet (SYN) of each new connection. The client repeats that packet
//! after a second, and may by then be routed to another machine. Open connections are not affected.

use std::{io, net::IpAddr};

use socket2::{SockFilter, SockRef, Socket};
use tokio::net::TcpListener;

// The instructions of classic BPF that the filter needs (linux/bpf_common.h).
const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

/// A filter returns how many bytes of the packet to keep.
const KEEP: SockFilter = SockFilter::new(RETURN, 0, 0, u32::MAX);
const DROP: SockFilter = SockFilter::new(RETURN, 0, 0, 0);

/// Offsets count from the TCP header. Those from here on count from the IP header (`SKF_NET_OFF`).
const IP_HEADER: u32 = 0xfff0_0000;
const DESTINATION_V4: u32 = IP_HEADER + 16;
const DESTINATION_V6: u32 = IP_HEADER + 24;

const TCP_FLAGS: u32 = 13;
const SYN: u32 = 0x02;
const ACK: u32 = 0x10;

/// A second handle of a listening socket. The socket stays open as long as this exists.
#[derive(Debug)]
pub struct Gate(Socket);

impl Gate {
    /// Creates an open gate.
    ///
    /// # Errors
    /// The process has no file descriptor left.
    pub fn of(listener: &TcpListener) -> io::Result<Self> {
        SockRef::from(listener).try_clone().map(Self)
    }

    /// Closes the gate for clients of these addresses, and opens it for all others.
    ///
    /// # Errors
    /// The kernel refuses the filter.
    pub fn close_for(&self, addresses: &[IpAddr]) -> io::Result<()> {
        let is_ipv4 = self.0.local_addr()?.is_ipv4();
        let mut filter = vec![
            SockFilter::new(LOAD_BYTE, 0, 0, TCP_FLAGS),
            SockFilter::new(AND, 0, 0, SYN | ACK),
            SockFilter::new(JUMP_IF_EQUAL, 1, 0, SYN),
            KEEP,
        ];
        for address in addresses.iter().filter(|address| address.is_ipv4() == is_ipv4) {
            match address {
                IpAddr::V4(address) => drop_if(&mut filter, DESTINATION_V4, &address.octets()),
                IpAddr::V6(address) => drop_if(&mut filter, DESTINATION_V6, &address.octets()),
            }
        }
        filter.push(KEEP);
        self.0.attach_filter(&filter)
    }

    /// Lets all clients in.
    pub fn open(&self) {
        // This fails only if the gate is open already.
        let _ = self.0.detach_filter();
    }
}

/// Appends instructions that drop a packet with these octets at `offset`, and pass over all others.
fn drop_if(filter: &mut Vec<SockFilter>, offset: u32, octets: &[u8]) {
    let (words, _) = octets.as_chunks::<4>();
    for (index, word) in (0..).zip(words) {
        // After a difference, jump over the two instructions of each later word, and over `DROP`.
        let skipped = 2 * (words.len() as u8 - 1 - index) + 1;
        filter.push(SockFilter::new(LOAD_WORD, 0, 0, offset + 4 * u32::from(index)));
        filter.push(SockFilter::new(JUMP_IF_EQUAL, 0, skipped, u32::from_be_bytes(*word)));
    }
    filter.push(DROP);
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test is a client")]
mod tests {
    use std::{pin::pin, time::Duration};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
        time::timeout,
    };

    use super::*;
    use crate::net;

    #[tokio::test]
    async fn closed_gate_delays_only_new_clients_of_its_addresses() {
        for [held, other] in [["127.0.0.7", "127.0.0.8"], ["::1", "::2"]] {
            let [held, other] = [held, other].map(|text| text.parse::<IpAddr>().unwrap());
            // Some machines have no IPv6.
            let Ok(listener) = net::listen((held, 0).into()) else { continue };
            let address = listener.local_addr().unwrap();
            let gate = Gate::of(&listener).unwrap();
            gate.close_for(&[other]).unwrap();
            let mut early = TcpStream::connect(address).await.unwrap();

            gate.close_for(&[other, held]).unwrap();
            let mut late = pin!(TcpStream::connect(address));
            assert!(timeout(Duration::from_millis(300), &mut late).await.is_err(), "{held}");
            early.write_u8(7).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().0.read_u8().await.unwrap(), 7);

            gate.open();
            late.await.unwrap();
        }
    }
}
