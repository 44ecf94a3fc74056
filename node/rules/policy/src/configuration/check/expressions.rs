//! Finds the regular expressions in tables whose meaning depends on their syntax.

use crate::tables::{TableError, Tables};

/// Maximum number of warnings for one table.
const REPORTED_MAX: usize = 10;

/// Warns about operators such as `+?` in POSIX syntax, whose author may have had PCRE in mind.
pub(in crate::configuration) fn optional_repetitions(tables: &Tables) -> Vec<TableError> {
    let mut warnings = Vec::new();
    for table in tables.names().filter(|table| tables.is_patterns(table)) {
        let mut rules = tables.pattern_rules(table);
        rules.retain(|rule| rule.expressions.iter().any(|(it, _)| it.has_optional_repetition));
        warnings.extend(rules.iter().take(REPORTED_MAX).map(|rule| TableError {
            file: table.to_owned(),
            line: rule.line,
            what: "in POSIX syntax, a ? after a repetition makes it optional, whereas 0.6.0 made it \
                   lazy; write x* for x+? to confirm this, or drop .regexp from the file's name"
                .to_owned(),
        }));
    }
    warnings.sort_by(|one, other| one.file.cmp(&other.file));
    warnings
}

#[cfg(test)]
mod tests {
    use crate::{Configuration, files::POLICY};

    #[test]
    fn only_posix_tables_get_the_warning() {
        let table = "/^a.*?@/ x\n/^b.+?@/ x\n";
        let files = [(POLICY, ""), ("patterns/p", table), ("patterns/p.regexp", table)];
        let files = files.map(|(path, text)| (path.to_owned(), text.into())).into();
        let warnings = Configuration::from_files(&files).unwrap().warnings();
        let places = Vec::from_iter(warnings.iter().map(|it| (it.file.as_str(), it.line)));
        assert_eq!(places, [("patterns/p.regexp", 2)]);
    }
}
