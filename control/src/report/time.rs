//! Times in reports.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::listing::rfc3339;

/// Milliseconds since 1970, shown as RFC 3339. 0 stands for no time, and is shown as `null` or `-`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time(pub u64);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        rfc3339(self.0).serialize(serializer)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(rfc3339(self.0).as_str().unwrap_or("-"))
    }
}
