//! Reads dates as spreadsheets write them.
//!
//! A date such as 01/02/2027 has two meanings. It is read in the order that other dates of its
//! column prove, such as 31/01/2027. If they prove neither order, or both, it is refused.

use jiff::civil::Date;

use crate::report::quoted;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// Only this many bytes at the start of a cell are read as a date.
const DATE_BYTES_MAX: usize = 40;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DateError {
    #[error("expected a date like 2027-01-31, found {}", quoted(.0))]
    Invalid(String),
    #[error("the date {} can begin with the day or the month; write it like 2027-01-31", quoted(.0))]
    Ambiguous(String),
}

/// The possible meanings of a date. They differ for one like 01/02/2027.
#[derive(Clone, Copy)]
struct Meanings {
    day_first: Option<Date>,
    month_first: Option<Date>,
}

impl Meanings {
    const fn certain(date: Date) -> Self {
        Self { day_first: Some(date), month_first: Some(date) }
    }
}

/// The order of day and month in a column, as far as its dates show it.
#[derive(Clone, Copy, Default)]
pub(crate) struct DateOrder {
    has_day_first: bool,
    has_month_first: bool,
}

impl DateOrder {
    pub(crate) fn infer<'a>(cells: impl Iterator<Item = &'a str>) -> Self {
        let mut order = Self::default();
        for date in cells.filter_map(meanings) {
            // A date proves one order if it is invalid in the other.
            order.has_day_first |= date.month_first.is_none();
            order.has_month_first |= date.day_first.is_none();
        }
        order
    }

    /// Reads a date of the column. An ambiguous one is not guessed, because an alias expires on it.
    pub(crate) fn read(self, cell: &str) -> Result<Date, DateError> {
        let Some(Meanings { day_first, month_first }) = meanings(cell) else {
            return Err(DateError::Invalid(cell.to_owned()));
        };

        let has_one_meaning =
            day_first == month_first || day_first.is_none() || month_first.is_none();
        let date = if has_one_meaning {
            day_first.or(month_first)
        } else if self.has_day_first == self.has_month_first {
            // The column proves neither order, or both.
            None
        } else if self.has_day_first {
            day_first
        } else {
            month_first
        };
        date.ok_or_else(|| DateError::Ambiguous(cell.to_owned()))
    }
}

/// Whether a cell is a date, or three numbers that were probably meant as one.
pub(crate) fn is_date(cell: &str) -> bool {
    if meanings(cell).is_some() {
        return true;
    }
    let mut parts = cell.split(['-', '/', '.']);
    parts.clone().count() == 3 && parts.all(is_short_number)
}

fn is_short_number(text: &str) -> bool {
    (1..=4).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns `None` if the cell is not a date in any order.
fn meanings(cell: &str) -> Option<Meanings> {
    let lower = cell.get(..cell.len().min(DATE_BYTES_MAX))?.to_ascii_lowercase();
    let mut parts = lower.split(['-', '/', '.', ',', ' ']).filter(|part| !part.is_empty());
    let first = parts.next()?;
    let second = parts.next()?;
    let third = parts.next()?;

    // A time of day may follow, as a further word or after the `T` of ISO 8601.
    let (third, time) = match third.split_once('t') {
        Some((day, time)) => (day, Some(time)),
        None => (third, parts.next()),
    };
    if time.is_some_and(|time| !time.contains(':')) {
        return None;
    }

    // March 31st, 2027
    if month_by_name(first).is_some() {
        return parse_date(third, first, second).map(Meanings::certain);
    }
    // 2027-03-31
    if first.len() == 4 && is_short_number(first) {
        return parse_date(first, second, third).map(Meanings::certain);
    }
    // 31 Mar 2027, or 31.03.2027
    if month_by_name(second).is_some() || lower.starts_with(&format!("{first}.")) {
        return parse_date(third, second, first).map(Meanings::certain);
    }

    let day_first = parse_date(third, second, first);
    let month_first = parse_date(third, first, second);
    if day_first.is_none() && month_first.is_none() {
        return None;
    }
    Some(Meanings { day_first, month_first })
}

/// Returns the number of the month whose name begins with these three or more letters.
fn month_by_name(name: &str) -> Option<i8> {
    let index = MONTHS.iter().position(|month| name.len() >= 3 && month.starts_with(name))?;
    i8::try_from(index + 1).ok()
}

fn parse_date(year: &str, month: &str, day: &str) -> Option<Date> {
    let year = match year.len() {
        2 => 2_000 + year.parse::<i16>().ok()?,
        4 => year.parse().ok()?,
        _ => return None,
    };
    let month = month_by_name(month).or_else(|| month.parse().ok())?;
    // The day may end with "st", "nd", "rd" or "th".
    let day = day.trim_end_matches(['s', 't', 'n', 'd', 'r', 'h']).parse().ok()?;
    Date::new(year, month, day).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_forms_are_read() {
        for cell in [
            "2027-03-31",
            "2027/03/31",
            "31/03/2027",
            "3/31/2027",
            "31.03.2027",
            "31 Mar 2027",
            "31-Mar-27",
            "March 31st, 2027",
            "2027-03-31T00:00:00",
            "31/03/2027 00:00",
        ] {
            assert_eq!(
                DateOrder::default().read(cell),
                Ok(jiff::civil::date(2027, 3, 31)),
                "{cell}"
            );
        }
        for cell in ["soon", "46477", "2027-02-30", "31/31/2027", "1 2 3", "2027-03-31 or later"] {
            let error = DateOrder::default().read(cell).unwrap_err();
            assert!(error.to_string().contains("expected a date"), "{cell}");
        }
    }

    #[test]
    fn other_dates_of_the_column_settle_the_order() {
        let read = |others: &[&str]| {
            DateOrder::infer(others.iter().copied()).read("05/11/2027").map(|date| date.month())
        };
        assert_eq!(read(&["31/03/2027", "2027-01-01"]), Ok(11));
        assert_eq!(read(&["3/31/2027"]), Ok(5));
        for others in [&["2027-03-31"][..], &["31/03/2027", "3/31/2027"]] {
            assert!(read(others).unwrap_err().to_string().contains("the day or the month"));
        }
    }
}
