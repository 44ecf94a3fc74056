//! The local parts that a list occupies besides its name, and the names that clash with them.

/// Suffix of the address that leads to the members.
pub(crate) const OUTGOING: &str = "-outgoing";

/// Prefix of an address that leads to the managers.
pub(crate) const OWNER_PREFIX: &str = "owner-";

/// Suffixes of the addresses that lead to the managers or the moderators.
pub(crate) const PEOPLE: [&str; 3] = ["-owner", "-managers", "-moderators"];

/// Suffixes of the addresses at which the list program takes commands and bounces.
pub(crate) const COMMANDS: [&str; 9] = [
    "-request",
    "-subscribe",
    "-unsubscribe",
    "-join",
    "-leave",
    "-confirm+*",
    "-moderate+*",
    "-bounces",
    "-bounces+*",
];

/// Whether routers lead a local part to the members, moderators or managers of a list.
#[must_use]
pub fn is_routed_for(list: &str, local_part: &str) -> bool {
    local_part.strip_prefix(OWNER_PREFIX) == Some(list)
        || local_part.strip_prefix(list).is_some_and(|end| end == OUTGOING || PEOPLE.contains(&end))
}

/// Describes how the addresses of a list clash with those of another, if they do. `exists` says
/// whether there is a list with a name.
pub fn clash(name: &str, exists: impl Fn(&str) -> bool) -> Option<String> {
    if format!("{name}-").starts_with(OWNER_PREFIX) {
        return Some(format!(
            "the list {name} needs addresses that begin with {OWNER_PREFIX}, which lead to the \
             managers of other lists; rename it"
        ));
    }
    // No name contains `+`, so the suffixes that end with `+*` match no list.
    let mut suffixes = [OUTGOING].into_iter().chain(PEOPLE).chain(COMMANDS);
    suffixes.find_map(|suffix| {
        // Two lists clash if `long` is `short` plus the suffix. `name` may be either of them.
        let (short, long) = match name.strip_suffix(suffix).filter(|short| exists(short)) {
            Some(short) => (short, name.to_owned()),
            None => {
                let long = format!("{name}{suffix}");
                if !exists(&long) {
                    return None;
                }
                (name, long)
            }
        };
        Some(format!(
            "the name of the list {long} is an address of the list {short}; rename one of them"
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ppsw_base::Review;

    use super::*;
    use crate::{Configuration, faults_of};

    #[test]
    fn both_lists_of_a_clash_are_found() {
        for long in ["lab-managers", "lab-owner", "lab-leave", "lab-outgoing", "lab-bounces"] {
            let exists = |name: &str| name == "lab" || name == long;
            let found = clash("lab", exists).unwrap();
            assert!(found.contains(&format!("{long} is an address of the list lab;")), "{found}");
            assert_eq!(clash(long, exists), Some(found));
            assert_eq!(clash(long, |name| name == long), None);
        }
        for (name, clashes) in [("owner", true), ("owner-lab", true), ("owners", false)] {
            assert_eq!(clash(name, |_| false).is_some(), clashes, "{name}");
        }
        assert_eq!(clash("lab-staff", |name| name == "lab" || name == "lab-staff"), None);
    }

    #[test]
    fn stored_clash_loads_and_lets_people_join() {
        let paths = ["lists/lab-managers/members", "lists/lab/members"];
        let files: BTreeMap<String, Vec<u8>> =
            ["policy.kdl", paths[0], paths[1]].map(|path| (path.to_owned(), Vec::new())).into();
        let faulty: Vec<String> = faults_of(&files).into_iter().map(|fault| fault.file).collect();
        assert_eq!(faulty, paths);
        let stored = Configuration::from_files(&files).unwrap();
        for path in paths {
            let review = Review::New([path.to_owned()].into());
            stored.with_table(path, b"a@x.example\n", &review).unwrap();
            assert_eq!(stored.routes().faults(&|set| set == path).len(), 1);
            let history = path.replace("members", "history");
            assert_eq!(stored.routes().faults(&|edited| edited == path || edited == history), []);
        }
    }
}
