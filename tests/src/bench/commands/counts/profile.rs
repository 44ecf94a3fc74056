//! Attributes the counts of a callgrind profile to the stages of a message.
//!
//! In these profiles, the name of a function is followed by those of its callers, as in
//! `function'caller'next`. The first of them that belongs to a stage decides.

use std::collections::HashMap;

/// The names of our own preloaded libraries end with this. Their instructions do not count.
pub(super) const SHIM_SUFFIX: &str = ".shim.so";

/// The stages, each with the modules that belong to it. The last one takes all that is left.
const STAGES: [(&str, &[&str]); 12] = [
    ("SMTP server", &["ppsw_smtp::"]),
    ("Rules", &["ppsw_policy::acl::", "ppsw_client::callout::"]),
    (
        "Routing and DNS",
        &["ppsw_policy::rout", "ppsw_dns::", "ppsw_deliver::traits::ConfiguredRouting"],
    ),
    ("Queue", &["ppsw_spool::queue::"]),
    ("Raft", &["openraft", "ppsw_spool::group::"]),
    ("gRPC and its TLS", &["h2::", "hyper::", "tonic::"]),
    ("Log on disk", &["ppsw_spool::log::"]),
    ("Scheduling and attempts", &["ppsw_deliver::"]),
    ("SMTP client", &["ppsw_client::"]),
    ("Mail log and history", &["ppsw_observe::", "ppsw_log_search::"]),
    ("Metrics", &["metrics"]),
    ("Runtime and background work", &[]),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) instructions: u64,
    pub(super) allocations: u64,
    pub(super) copied_bytes: u64,
    pub(super) system_calls: u64,
    /// A wake-up counts for the stage that causes it.
    pub(super) wake_ups: u64,
}

impl Counts {
    fn add_calls(&mut self, caller: &str, callee: &str, calls: u64) {
        if is_allocation(callee) && !is_allocator(caller) {
            self.allocations += calls;
        } else if callee == "ppsw_copied_256_bytes" {
            self.copied_bytes += 256 * calls;
        } else if callee.starts_with("tokio::runtime::task::waker::wake_by_") {
            self.wake_ups += calls;
        }
    }
}

#[derive(Default)]
pub(super) struct Stages([Counts; STAGES.len()]);

impl Stages {
    pub(super) fn add_profile(&mut self, profile: &str) {
        let mut functions = Names::default();
        let mut objects = Names::default();
        let mut is_shim = false;
        let mut stage = 0;
        let mut function = "";
        let mut callee = "";
        let mut lines = profile.lines();
        while let Some(line) = lines.next() {
            match line.split_once('=') {
                Some(("ob", name)) => is_shim = objects.resolve(name).ends_with(SHIM_SUFFIX),
                Some(("cob", name)) => _ = objects.resolve(name),
                Some(("fn", name)) => {
                    let chain = functions.resolve(name);
                    stage = stage_of(chain);
                    function = innermost(chain);
                }
                Some(("cfn", name)) => callee = innermost(functions.resolve(name)),
                Some(("calls", calls)) => {
                    self.0[stage].add_calls(function, callee, column(calls, 0));
                    // The next line repeats the costs of the function that was called.
                    lines.next();
                }
                None if is_cost(line) && !is_shim => {
                    self.0[stage].instructions += column(line, 1);
                    // Without valgrind, reading the clock needs no system call.
                    if !function.contains("clock_gettime") {
                        self.0[stage].system_calls += column(line, 2);
                    }
                }
                _ => {}
            }
        }
    }

    /// Whether any function had a name that tells its stage.
    pub(super) fn has_symbols(&self) -> bool {
        self.0.iter().rev().skip(1).any(|counts| counts.instructions > 0)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&'static str, Counts)> {
        STAGES.iter().map(|(name, _)| *name).zip(self.0)
    }

    pub(super) fn total(&self) -> Counts {
        let mut total = Counts::default();
        for counts in &self.0 {
            total.instructions += counts.instructions;
            total.allocations += counts.allocations;
            total.copied_bytes += counts.copied_bytes;
            total.system_calls += counts.system_calls;
            total.wake_ups += counts.wake_ups;
        }
        total
    }
}

/// The names of a profile, each of which follows its number only once.
#[derive(Default)]
struct Names<'a>(HashMap<&'a str, &'a str>);

impl<'a> Names<'a> {
    fn resolve(&mut self, value: &'a str) -> &'a str {
        let (number, name) = value.split_once(' ').unwrap_or((value, ""));
        self.0.entry(number).or_insert(name)
    }
}

fn innermost(chain: &str) -> &str {
    chain.split_once('\'').map_or(chain, |(function, _)| function)
}

fn stage_of(chain: &str) -> usize {
    for function in chain.split('\'') {
        let path = function.trim_start_matches('<');
        for (stage, (_, modules)) in STAGES.iter().enumerate() {
            if modules.iter().any(|module| path.starts_with(module)) {
                return stage;
            }
        }
    }
    STAGES.len() - 1
}

/// Whether a function belongs to mimalloc, or to the allocator of the C library.
fn is_allocator(function: &str) -> bool {
    function.trim_start_matches('_').starts_with("mi_")
        || ["malloc", "calloc", "realloc", "posix_memalign"].contains(&function)
}

fn is_allocation(function: &str) -> bool {
    is_allocator(function) && !function.contains("free")
}

/// A line of costs begins with a position, which may be relative.
fn is_cost(line: &str) -> bool {
    line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first))
}

/// Returns a number of a line. Zeros at its end are left out.
fn column(line: &str, index: usize) -> u64 {
    line.split_whitespace().nth(index).map_or(0, |number| number.parse().unwrap())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILE: &str = "\
events: Ir sysCount sysTime
ob=(1) /usr/bin/ppswd
fn=(1) <ppsw_dns::Cache as Resolver>::mx'ppsw_smtp::serve
0 100 2
cfn=(2) mi_realloc'<ppsw_dns::Cache as Resolver>::mx'ppsw_smtp::serve
calls=3 0
0 999
cob=(2) /tmp/copies.c.shim.so
cfn=(3) memmove'<ppsw_dns::Cache as Resolver>::mx'ppsw_smtp::serve
calls=1 0
0 999
fn=(2)
+1 20
cfn=(4) mi_malloc'mi_realloc
calls=3 0
* 999
ob=(2)
fn=(3)
0 999
cfn=(5) ppsw_copied_256_bytes'memmove
calls=2 0
0 999
totals: 1119 2
";

    #[test]
    fn everything_counts_once_for_the_innermost_stage() {
        let mut stages = Stages::default();
        stages.add_profile(PROFILE);
        let expected = Counts {
            instructions: 120,
            allocations: 3,
            copied_bytes: 512,
            system_calls: 2,
            wake_ups: 0,
        };
        assert_eq!(stages.total(), expected);
        assert!(stages.iter().any(|stage| stage == ("Routing and DNS", expected)));
    }
}
