//! Tables without borders, as kubectl prints them, that fit the terminal: columns go by priority.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_schemas::escape;
use rustix::termios::tcgetwinsize;

use crate::prose;

/// A column: its title, and how soon it goes when there is no room. 0 always stays; the highest
/// number goes first.
pub(crate) type Column<'a> = (&'a str, u8);

/// Whether tables show everything: `--wide`.
static WIDE: AtomicBool = AtomicBool::new(false);

/// From now on tables show everything, as they do in a pipe.
pub(crate) fn widen() {
    WIDE.store(true, Ordering::Relaxed);
}

/// Columns of the terminal: `COLUMNS`, where it is exported, else those of the terminal on stdout;
/// `None` where there is none, and where everything is to be shown.
pub(crate) fn width() -> Option<usize> {
    if WIDE.load(Ordering::Relaxed) {
        return None;
    }
    let configured = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let asked = || tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col));
    configured.or_else(asked).filter(|columns| *columns > 0)
}

/// Space between two columns.
const GAP: usize = 2;
/// Least room for the last column, in which long text is wrapped.
const LEAST: usize = 16;

/// A table that fits `width`, if it can: columns are left out, then the last one is wrapped.
pub(crate) fn fitting<const N: usize>(
    columns: [Column<'_>; N],
    rows: &[[String; N]],
    width: Option<usize>,
) -> String {
    let long = |at: usize| {
        let cells = rows.iter().filter_map(|row| row.get(at));
        let cells = cells.map(|cell| escape(cell).chars().count());
        let title = columns.get(at).map_or(0, |(title, _)| title.len());
        cells.max().unwrap_or(0).max(title)
    };
    let long: Vec<usize> = (0..N).map(long).collect();
    let of = |at: &usize| long.get(*at).copied().unwrap_or(0);
    let mut kept: Vec<usize> = (0..N).collect();
    let total = |kept: &[usize]| kept.iter().map(|at| of(at) + GAP).sum::<usize>();
    let priority = |at: &usize| columns.get(*at).map_or(0, |column| column.1);
    // The last column has no gap behind it.
    while let Some(width) = width
        && total(&kept) > width + GAP
        && let Some(goes) = kept.iter().copied().max_by_key(priority)
        && priority(&goes) > 0
    {
        kept.retain(|at| *at != goes);
    }
    let last = kept.last().copied().unwrap_or(0);
    let room = width.map(|width| (width + of(&last) + GAP).saturating_sub(total(&kept)));
    let cell = |row: &[String; N], at: usize| {
        let text = row.get(at).map(|text| escape(text).into_owned()).unwrap_or_default();
        match room.filter(|_| at == last) {
            Some(room) => prose::wrapped(&text, room.max(LEAST), room.max(LEAST)).join("\n"),
            None => text,
        }
    };
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::TableStyle::new());
    table.set_header(kept.iter().filter_map(|at| columns.get(*at)).map(|(title, _)| *title));
    table.add_rows(rows.iter().map(|row| kept.iter().map(|at| cell(row, *at)).collect::<Vec<_>>()));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_go_by_priority_until_the_table_fits() {
        let columns = [("ID", 0), ("TAKEN", 2), ("SIZE", 1), ("REMARKS", 0)];
        let cells =
            ["x".repeat(20), "y".repeat(20), "12 MiB".to_owned(), "DAMAGED, held".to_owned()];
        let rows = [cells];
        let cases: [(Option<usize>, &[&str]); 6] = [
            (None, &["ID", "TAKEN", "SIZE", "REMARKS"]),
            (Some(65), &["ID", "TAKEN", "SIZE", "REMARKS"]),
            (Some(64), &["ID", "SIZE", "REMARKS"]),
            (Some(43), &["ID", "SIZE", "REMARKS"]),
            (Some(42), &["ID", "REMARKS"]),
            (Some(5), &["ID", "REMARKS"]),
        ];
        for (width, titles) in cases {
            let text = fitting(columns, &rows, width);
            let header: Vec<&str> =
                text.lines().next().unwrap_or_default().split_whitespace().collect();
            assert_eq!(header, titles, "{width:?}\n{text}");
            let widest = text.lines().map(|line| line.chars().count()).max().unwrap_or(0);
            assert!(width.is_none_or(|width| width < 38 || widest <= width), "{width:?}\n{text}");
        }
    }

    #[test]
    fn a_long_last_column_is_wrapped() {
        let rows =
            [["a".to_owned(), "newest of day 2026-11-22; newest of week 2026-W47".to_owned()]];
        let text = fitting([("ID", 0), ("WHY", 0)], &rows, Some(30));
        assert!(text.lines().all(|line| line.chars().count() <= 30), "{text}");
        assert_eq!(text.split_whitespace().count(), 2 + 1 + 8, "{text}");
    }
}
