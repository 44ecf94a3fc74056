//! Options of `clients`.

use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser as NonEmpty};

#[derive(Debug, Subcommand)]
pub(crate) enum ClientsCommand {
    /// Show what clients have sent, the worst first [default].
    List(ClientFilter),
    /// Forget the reputation of a client's network that was misjudged or has been repaired.
    Forget {
        #[arg(value_name = "ADDRESS|NETWORK", value_parser = NonEmpty::new())]
        client: String,
    },
}

impl Default for ClientsCommand {
    fn default() -> Self {
        Self::List(ClientFilter::default())
    }
}

/// Default number of clients to show.
const DEFAULT_LIMIT: u32 = 50;

/// The clients to show.
#[derive(Debug, Args)]
pub(crate) struct ClientFilter {
    /// Show what this client, or clients of this network, sent in the name of each domain.
    #[arg(long, value_name = "ADDRESS|NETWORK", value_parser = NonEmpty::new())]
    pub(crate) client: Option<String>,
    /// Show the clients that sent in the name of this domain.
    #[arg(long, value_name = "DOMAIN", value_parser = NonEmpty::new())]
    pub(crate) domain: Option<String>,
    /// Count what they sent in the last hour, day, or month (30 days).
    #[arg(long, value_enum, default_value_t = Period::Day)]
    pub(crate) period: Period,
    /// Show at most this number.
    #[arg(long, value_name = "NUMBER", default_value_t = DEFAULT_LIMIT, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,
}

impl Default for ClientFilter {
    fn default() -> Self {
        Self { client: None, domain: None, period: Period::Day, limit: DEFAULT_LIMIT }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Period {
    Hour,
    Day,
    Month,
}
