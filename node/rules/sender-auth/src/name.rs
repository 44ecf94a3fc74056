//! Domain names, without the final dot.

pub(crate) const NAME_BYTES_MAX: usize = 253;

const LABEL_BYTES_MAX: usize = 63;

/// Returns a name in lower case and without its final dot.
pub(crate) fn normalized(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Tells whether a name can be the subject of a query.
pub(crate) fn fits_dns(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        && name.split('.').all(|label| (1..=LABEL_BYTES_MAX).contains(&label.len()))
}

/// Tells whether a name has only letters, digits, hyphens and underscores in its labels.
pub(crate) fn is_plain(name: &str) -> bool {
    fits_dns(name)
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Tells whether a name is `parent` or below it. Both are in lower case.
pub(crate) fn is_within(name: &str, parent: &str) -> bool {
    name.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

pub(crate) fn label_count(name: &str) -> usize {
    name.split('.').count()
}

/// Counts the labels at the end that two names have in common.
pub(crate) fn shared_label_count(one: &str, other: &str) -> usize {
    one.rsplit('.').zip(other.rsplit('.')).take_while(|(one, other)| one == other).count()
}

/// Returns the names above a name, the nearest first.
pub(crate) fn parents(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').map(|(dot, _)| &name[dot + 1..])
}
