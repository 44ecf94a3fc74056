//! The result of `traffic`.

use std::fmt;

use ppsw_proto::control as pb;
use serde::Serialize;

use super::time::Time;

/// The mail that the cluster has handled in a period, which is divided into equal intervals.
#[derive(Clone, Debug, Serialize)]
pub struct Traffic {
    /// The beginning of the first interval.
    pub start: Time,
    pub interval_seconds: u64,
    pub outcomes: Vec<Series>,
    /// The most frequent reasons for refusals.
    pub refusals: Vec<Series>,
    pub senders: Vec<Count>,
    pub destinations: Vec<Count>,
}

/// How often one outcome, or one reason for a refusal, has occurred.
#[derive(Clone, Debug, Serialize)]
pub struct Series {
    pub name: String,
    pub total: u64,
    /// One count for each interval, the oldest first.
    pub counts: Vec<u64>,
}

/// The volume of one sender or destination.
#[derive(Clone, Debug, Serialize)]
pub struct Count {
    pub name: String,
    pub recipients: u64,
}

impl From<pb::TrafficReply> for Traffic {
    fn from(reply: pb::TrafficReply) -> Self {
        Self {
            start: Time(reply.start_ms),
            interval_seconds: reply.interval_ms / 1_000,
            outcomes: reply.outcomes.into_iter().map(Series::from).collect(),
            refusals: reply.refusals.into_iter().map(Series::from).collect(),
            senders: reply.senders.into_iter().map(Count::from).collect(),
            destinations: reply.destinations.into_iter().map(Count::from).collect(),
        }
    }
}

impl From<pb::TrafficSeries> for Series {
    fn from(pb::TrafficSeries { name, counts }: pb::TrafficSeries) -> Self {
        Self { name, total: counts.iter().sum(), counts }
    }
}

impl From<pb::NamedCount> for Count {
    fn from(pb::NamedCount { name, count }: pb::NamedCount) -> Self {
        Self { name, recipients: count }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Mail since {}", self.start)?;
        for (title, all) in [("Outcomes", &self.outcomes), ("Reasons for refusals", &self.refusals)]
        {
            writeln!(f, "\n{title}:")?;
            for series in all {
                writeln!(f, "{:>10}  {}", series.total, series.name)?;
            }
        }
        for (title, all) in [("senders", &self.senders), ("destinations", &self.destinations)] {
            writeln!(f, "\nBusiest {title}, by recipients:")?;
            for count in all {
                writeln!(
                    f,
                    "{:>10}  {}",
                    count.recipients,
                    count.name.replace(char::is_control, "?")
                )?;
            }
        }
        Ok(())
    }
}
