//! Tests of what is refused. `tests/tests/cluster/table_sources/answers.rs` compares the answers of
//! the other queries with those of Postfix.

use super::{dialect::Dialect, listing::invert};
use crate::translate::directories::{error::QueryError, query::Purpose};

const ALIASES: Purpose =
    Purpose { keys_only: false, has_catch_alls: true, has_plus_suffixes: false };

fn error_of(query: &str) -> Option<QueryError> {
    invert(query, Dialect::Mysql, ALIASES).err()
}

#[test]
fn query_whose_keys_are_not_in_the_database_is_refused() {
    for filter in [
        "k LIKE '%s'",
        "'%s' REGEXP k",
        "'%s' = ANY(keys)",
        "k != '%s'",
        "k >= '%s'",
        "NOT k = '%s'",
        "NOT (k = '%s' AND a)",
        "k NOT IN ('%s')",
        "k IN ('%s', '*')",
        "k = '%s' OR open",
        "k = '%s' AND a OR b",
        "k = '%s' AND a || b",
        "(k = '%s' AND a XOR b)",
        "a BETWEEN b AND k = '%s'",
        "CASE WHEN a AND k = '%s' AND b THEN 0 ELSE 1 END",
        "k = (SELECT k FROM u WHERE b AND a = '%s')",
        "(SELECT COUNT(*) = 0 FROM u WHERE b AND a = '%s')",
    ] {
        let query = format!("SELECT v FROM t WHERE {filter}");
        assert!(error_of(&query).is_some(), "{filter}");
    }
}

#[test]
fn unusual_operators_and_names_are_translated() {
    for filter in ["k = '%s' AND a && b", "a && k = '%s'", "k = '%s' AND window = 0 AND lock = 0"] {
        assert_eq!(error_of(&format!("SELECT v FROM t WHERE {filter}")), None, "{filter}");
    }
}

#[test]
fn query_whose_rows_depend_on_each_other_is_refused() {
    for query in [
        "SELECT MAX(v) FROM t WHERE k = '%s'",
        "SELECT * FROM t WHERE k = '%s'",
        "SELECT v FROM t WHERE k = '%s' ORDER BY b LIMIT 1",
        "SELECT v FROM t WHERE k = '%s' LIMIT 2",
        "SELECT v FROM t WHERE k = '%s' UNION SELECT v FROM u WHERE k = '%s' LIMIT 1",
        "SELECT v FROM t WHERE k = '%s' GROUP BY b",
        "SELECT v FROM t WHERE k = '%s' EXCEPT SELECT v FROM u",
        "(SELECT v FROM t WHERE k = '%s' LIMIT 1) UNION SELECT v FROM u WHERE k = '%s'",
        "SELECT IF(EXISTS(SELECT COUNT(*) FROM t WHERE k = '%s'), 'a', NULL)",
        "SELECT IF(EXISTS(SELECT 1 FROM t WHERE k = '%s'), 'a', 'b')",
        "SELECT v FROM (SELECT v FROM t WHERE k = '%s') AS u",
        "SELECT v FROM t WHERE k = '%s' AND EXISTS (SELECT 1 FROM (SELECT '%d') AS u)",
        "SELECT v FROM t WHERE k = '%s' AND n = %s",
        "SELECT v FROM t WHERE k = '%s' AND n = '%1'",
    ] {
        assert_eq!(error_of(query), Some(QueryError::TooComplex), "{query}");
    }
}

#[test]
fn query_for_a_whole_domain_may_not_depend_on_the_local_part() {
    let without_suffixes = "SELECT v FROM t WHERE d = '%d' AND '%u' NOT LIKE '%%+%%'";
    for query in [
        "SELECT CONCAT('%u', '@', v) FROM t WHERE d = '%d'",
        "SELECT v FROM t WHERE d = '%d' AND NOT EXISTS (SELECT 1 FROM u WHERE k = '%s')",
        without_suffixes,
    ] {
        assert!(matches!(error_of(query), Some(QueryError::WholeDomain(_))), "{query}");
    }
    let purpose = Purpose { has_plus_suffixes: true, ..ALIASES };
    assert!(invert(without_suffixes, Dialect::Mysql, purpose).unwrap().1.finds_whole_domains());
}

#[test]
fn no_part_of_a_query_causes_a_panic() {
    let query = "SELECT CASE WHEN '%d' IN (SELECT `ä` FROM d WHERE x) THEN \"%s\" \
                 ELSE (SELECT v FROM t WHERE (k = CONCAT('%u', '@', é) OR k = 'ü%s')) END LIMIT 1";
    for (at, character) in query.char_indices() {
        let without = [&query[..at], &query[at + character.len_utf8()..]].concat();
        for text in [&query[..at], &query[at..], &without] {
            let listing = invert(text, Dialect::Sqlite, ALIASES).map(|(listing, _)| listing);
            assert!(!listing.is_ok_and(|listing| listing.contains("'%u'")), "{text}");
        }
    }
}
