//! The few expressions that each database spells in its own way.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Mysql,
    Postgresql,
    Sqlite,
}

impl Dialect {
    /// Whether this quotation mark can enclose a text, rather than only a name.
    pub(super) fn quotes_text(self, mark: char) -> bool {
        mark == '\'' || mark == '"' && self != Self::Postgresql
    }

    /// Whether `&&` means `AND`, and `||` may mean `OR`.
    pub(super) const fn has_logical_symbols(self) -> bool {
        matches!(self, Self::Mysql)
    }

    pub(super) fn concat(self, texts: &[String]) -> String {
        match (self, texts) {
            (_, [only]) => only.clone(),
            (Self::Mysql, _) => format!("CONCAT({})", texts.join(", ")),
            _ => format!("({})", texts.join(" || ")),
        }
    }

    /// Converts a field to text. Only PostgreSQL does not do that by itself, for `inet` and the like.
    pub(super) fn text(self, field: &str) -> String {
        match self {
            Self::Postgresql => format!("RTRIM(CONCAT({field}))"),
            Self::Mysql | Self::Sqlite => field.to_owned(),
        }
    }

    /// Returns what precedes the last `@`, or the whole text if it has none.
    pub(super) fn local_part(self, text: &str) -> String {
        match self {
            Self::Mysql => {
                format!("LEFT({text}, CHAR_LENGTH({text}) - INSTR(REVERSE({text}), '@'))")
            }
            Self::Postgresql => {
                format!("LEFT({text}, LENGTH({text}) - STRPOS(REVERSE({text}), '@'))")
            }
            Self::Sqlite => format!(
                "CASE WHEN INSTR({text}, '@') THEN SUBSTR({text}, 1, {} - 1) ELSE {text} END",
                last_at_sign_in_sqlite(text)
            ),
        }
    }

    /// Returns what follows the last `@`, or the whole text if it has none.
    pub(super) fn domain(self, text: &str) -> String {
        match self {
            Self::Mysql => format!("SUBSTRING_INDEX({text}, '@', -1)"),
            Self::Postgresql => format!("REVERSE(SPLIT_PART(REVERSE({text}), '@', 1))"),
            Self::Sqlite => format!("SUBSTR({text}, {} + 1)", last_at_sign_in_sqlite(text)),
        }
    }

    /// Returns a condition that holds at least if the fields from which two texts were computed
    /// would call them equal. Only in MySQL does such a text keep the collation of its field.
    pub(super) fn may_equal(self, one: &str, other: &str) -> String {
        match self {
            Self::Mysql => format!("{one} = {other}"),
            Self::Postgresql | Self::Sqlite => format!("LOWER({one}) = LOWER({other})"),
        }
    }

    /// Like [`Self::may_equal`], for the domain of an address. SQLite tests every pair of rows, so it
    /// gets a cheaper condition.
    pub(super) fn may_be_in_domain(self, address: &str, domain: &str) -> String {
        match self {
            Self::Mysql | Self::Postgresql => self.may_equal(&self.domain(address), domain),
            Self::Sqlite => format!("{address} LIKE '%%@' || {domain}"),
        }
    }

    /// Returns a further column that keeps `DISTINCT` and `GROUP BY` from merging different keys.
    /// The usual collations of MySQL ignore accents.
    pub(super) fn exact_form(self, key: &str) -> Option<String> {
        (self == Self::Mysql).then(|| format!("HEX({key})"))
    }

    /// Makes a column compare like a literal. In SQLite, it would impose its own collation.
    pub(super) fn like_literal(self, column: &str) -> String {
        if self == Self::Sqlite { format!("({column} || '')") } else { column.to_owned() }
    }

    /// Returns the condition that one of these results is neither empty nor `NULL`.
    pub(super) fn has_value(self, results: &[String]) -> String {
        match self {
            Self::Mysql | Self::Postgresql => {
                format!("CONCAT_WS('', {}) <> ''", results.join(", "))
            }
            Self::Sqlite => format!("({}) <> ''", results.join(" || ")),
        }
    }

    /// Keeps a value from passing for further columns or rows. The other clients do that themselves.
    pub(super) fn printable(self, value: &str) -> String {
        match self {
            Self::Mysql | Self::Postgresql => value.to_owned(),
            Self::Sqlite => format!(r"REPLACE(REPLACE({value}, CHAR(9), '\t'), CHAR(10), '\n')"),
        }
    }
}

/// Returns the position of the last `@`, by trimming all other characters from the end.
fn last_at_sign_in_sqlite(text: &str) -> String {
    format!("LENGTH(RTRIM({text}, REPLACE({text}, '@', '')))")
}
