//! Saves and restores the list of unreachable hosts, so that it survives a restart.

use ppsw_base::Clock;
use ppsw_soft_state::cache::{Persistent, Record};

use super::Deliverer;

impl Persistent for Deliverer {
    fn name(&self) -> &'static str {
        "hosts"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        self.dispatcher.context.transmitter.down_hosts().dump()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        self.dispatcher.context.transmitter.down_hosts().load(&records);
    }
}
