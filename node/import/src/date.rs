//! Reads dates as spreadsheets write them.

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

/// The possible meanings of a date. They differ for one like 01/02/2027.
#[derive(Clone, Copy)]
struct Meanings {
    day_first: Option<Date>,
    month_first: Option<Date>,
}

/// The order of day and month in a column, as far as its dates show it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Order {
    has_day_first: bool,
    has_month_first: bool,
}

impl Order {
    pub(crate) fn of<'a>(cells: impl Iterator<Item = &'a str>) -> Self {
        cells.filter_map(meanings).fold(Self::default(), |order, date| Self {
            has_day_first: order.has_day_first || date.month_first.is_none(),
            has_month_first: order.has_month_first || date.day_first.is_none(),
        })
    }

    /// Reads a date of the column. An ambiguous one is not guessed, because an address is removed after it.
    pub(crate) fn read(self, cell: &str) -> Result<Date, String> {
        let Some(Meanings { day_first, month_first }) = meanings(cell) else {
            return Err(format!("expected a date like 2027-01-31, found {}", quoted(cell)));
        };
        let date = match (self.has_day_first, self.has_month_first) {
            _ if day_first == month_first || day_first.is_none() != month_first.is_none() => {
                day_first.or(month_first)
            }
            (true, false) => day_first,
            (false, true) => month_first,
            _ => None,
        };
        date.ok_or_else(|| {
            format!(
                "the date {} can begin with the day or the month; write it like 2027-01-31",
                quoted(cell)
            )
        })
    }
}

/// Whether a cell is a date, or three numbers that were probably meant as one.
pub(crate) fn is_date(cell: &str) -> bool {
    let is_number = |part: &str| {
        (1..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit())
    };
    meanings(cell).is_some()
        || cell.split(['-', '/', '.']).count() == 3 && cell.split(['-', '/', '.']).all(is_number)
}

/// Returns `None` if there is no meaning at all.
fn meanings(cell: &str) -> Option<Meanings> {
    let lower = cell.get(..cell.len().min(40))?.to_ascii_lowercase();
    let mut parts = lower.split(['-', '/', '.', ',', ' ']).filter(|part| !part.is_empty());
    let (first, second, third) = (parts.next()?, parts.next()?, parts.next()?);
    // A time of day may follow.
    let (third, time) = third
        .split_once('t')
        .map_or_else(|| (third, parts.next()), |(day, time)| (day, Some(time)));
    if time.is_some_and(|time| !time.contains(':')) {
        return None;
    }
    let named = |name: &str| {
        let at = MONTHS.iter().position(|month| name.len() >= 3 && month.starts_with(name))?;
        i8::try_from(at + 1).ok()
    };
    let date = |year: &str, month: &str, day: &str| {
        let year = match year.len() {
            2 => 2_000 + year.parse::<i16>().ok()?,
            4 => year.parse().ok()?,
            _ => return None,
        };
        let day = day.trim_end_matches(['s', 't', 'n', 'd', 'r', 'h']).parse().ok()?;
        Date::new(year, named(month).or_else(|| month.parse().ok())?, day).ok()
    };
    let certain = |date: Option<Date>| (date, date);
    let (day_first, month_first) = if named(first).is_some() {
        certain(date(third, first, second))
    } else if first.len() == 4 && first.bytes().all(|byte| byte.is_ascii_digit()) {
        certain(date(first, second, third))
    } else if named(second).is_some() || lower.starts_with(&format!("{first}.")) {
        certain(date(third, second, first))
    } else {
        (date(third, second, first), date(third, first, second))
    };
    day_first.or(month_first).map(|_| Meanings { day_first, month_first })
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
            assert_eq!(Order::default().read(cell), Ok(jiff::civil::date(2027, 3, 31)), "{cell}");
        }
        for cell in ["soon", "46477", "2027-02-30", "31/31/2027", "1 2 3", "2027-03-31 or later"] {
            assert!(Order::default().read(cell).unwrap_err().contains("expected a date"), "{cell}");
        }
    }

    #[test]
    fn other_dates_of_the_column_settle_the_order() {
        let read = |others: &[&str]| {
            Order::of(others.iter().copied()).read("05/11/2027").map(|date| date.month())
        };
        assert_eq!(read(&["31/03/2027", "2027-01-01"]), Ok(11));
        assert_eq!(read(&["3/31/2027"]), Ok(5));
        for others in [&["2027-03-31"][..], &["31/03/2027", "3/31/2027"]] {
            assert!(read(others).unwrap_err().contains("the day or the month"));
        }
    }
}
