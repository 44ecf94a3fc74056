//! Saves the recent successes and failures by which the cluster judges whether mail flows, so that
//! a restart does not lose them.

use ppsw_base::{Clock, UnixMs};
use ppsw_interface::flow::FlowRecords;
use ppsw_proto::control as pb;
use prost::Message as _;

use super::cache::{Persistent, Record};

impl Persistent for FlowRecords {
    fn name(&self) -> &'static str {
        "flow"
    }

    /// A report holds ages instead of times, so each value begins with the time of saving.
    fn dump(&self, clock: &dyn Clock) -> Vec<Record> {
        let now = clock.now();
        let mut records = Vec::new();
        for report in self.all(now) {
            let key = [&report.step.to_be_bytes(), report.name.as_bytes()].concat();
            records.push((key, [&now.0.to_be_bytes()[..], &report.encode_to_vec()].concat()));
        }
        records
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        for (_, value) in &records {
            let Some((saved_at, encoded)) = value.split_first_chunk() else { continue };
            let Ok(report) = pb::StepReport::decode(encoded) else { continue };
            self.restore(&report, UnixMs(u64::from_be_bytes(*saved_at)));
        }
    }
}
