//! References to `rewrite` blocks.

use std::sync::Arc;

use kdl::KdlEntry;

use super::{compiler::Compiler, source::text};

/// One of the `rewrite` blocks of a policy. The default is the one without a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleSet(pub(crate) Option<Arc<str>>);

impl RuleSet {
    /// Compiles a reference to a block.
    pub(crate) fn compile(entry: &KdlEntry, compiler: &mut Compiler<'_>) -> Option<Self> {
        let name = text(entry, "the name of a rewrite block", &mut compiler.errors)?;
        let block_names = compiler.rewrite_names.iter().map(String::as_str);
        if !block_names.clone().any(|block| block == name) {
            compiler.errors.unknown(entry.span(), "rewrite block", name, block_names);
        }
        Some(Self(Some(name.into())))
    }

    pub(crate) fn name(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }
}
