//! The names of the files in a policy directory, and the rules for their text.

mod text;

pub(crate) use text::is_invisible;
pub use text::{EncodingError, as_utf8, text};
pub use text::{control, control_character, typographic_quote};

/// Name of the policy file in the configuration directory.
pub const POLICY: &str = "policy.kdl";

/// Name of the file with test cases. It is no part of the configuration.
pub const TESTS: &str = "tests.kdl";
