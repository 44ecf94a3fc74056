//! Arguments of `ppswctl dns`.

use clap::{Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

#[derive(Debug, Subcommand)]
pub(crate) enum DnsCommand {
    /// Print the DNS records that a domain should publish, as a zone file.
    Records {
        /// The mail domain.
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
    },
    /// Sum up the DMARC and TLS reports that have arrived for a domain in the last 30 days.
    Reports {
        /// The mail domain.
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
    },
    /// Compare the DNS with the addresses, keys and certificates of all nodes.
    ///
    /// Checks MX, SPF, DKIM, DMARC, MTA-STS, TLS reporting, TLSA, reverse DNS and DNSBLs, and prints the record that repairs
    /// each problem. Exits with 1 if there is an error.
    Check {
        /// The mail domain [default: those in the options of the policy, and those with aliases or DKIM keys].
        #[arg(value_parser = NonEmpty::new())]
        domain: Option<String>,
    },
}
