//! The cases that add trouble to the day.

use super::stage::Scenario;

pub const SCENARIOS: &[Scenario] = &[
    Scenario { name: "bad-day", seconds: 120.0, run: super::bad_day::run },
    Scenario { name: "junk", seconds: 30.0, run: super::junk::run },
    Scenario { name: "crowd", seconds: 30.0, run: super::crowd::run },
    Scenario { name: "backlog", seconds: 0.0, run: super::backlog::run },
];
