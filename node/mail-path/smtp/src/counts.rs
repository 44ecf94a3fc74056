//! Counts replies by command and class. Both are closed sets, so each counter is looked up once and
//! kept: a look-up by labels costs more than composing the reply. Sessions share the counters
//! without a lock.

use std::sync::OnceLock;

use metrics::Counter;
use ppsw_mail::smtp::{command::VERBS, reply::CLASSES};

/// The number of rows: one for each SMTP verb, one for `connect`, and a last one for `other`.
const COMMAND_COUNT: usize = VERBS.len() + 2;

/// A counter for each command and class, created when it is first needed.
#[derive(Default)]
pub(super) struct ReplyCounts([[OnceLock<Counter>; CLASSES.len()]; COMMAND_COUNT]);

impl std::fmt::Debug for ReplyCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplyCounts").finish_non_exhaustive()
    }
}

impl ReplyCounts {
    /// `command` is a verb, `connect` or `other`; `class` is the class of the reply.
    pub(super) fn count(&self, command: &'static str, class: &'static str) {
        let row = VERBS.iter().chain(&["connect"]).position(|known| *known == command);
        let column = CLASSES.iter().position(|known| *known == class);
        let cell = &self.0[row.unwrap_or(COMMAND_COUNT - 1)][column.unwrap_or(CLASSES.len() - 1)];
        let counter = cell.get_or_init(|| {
            metrics::counter!("ppsw_smtp_commands_total", "command" => command, "class" => class)
        });
        counter.increment(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_and_class_has_its_own_counter() {
        let counts = ReplyCounts::default();
        let made = || counts.0.iter().flatten().filter(|counter| counter.get().is_some()).count();
        for command in VERBS.into_iter().chain(["connect", "other"]) {
            for class in CLASSES {
                let before = made();
                counts.count(command, class);
                counts.count(command, class);
                assert_eq!(made(), before + 1, "{command} {class}");
            }
        }
    }
}
