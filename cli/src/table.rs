//! Renders borderless tables like kubectl's, and drops columns as needed to fit the terminal.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_schemas::escape;
use rustix::termios::tcgetwinsize;

use crate::text_wrap;

/// A column's title and drop order. When the table is too wide, the column with the highest drop
/// order is omitted first. A column with drop order 0 is never omitted.
pub(crate) type Column<'a> = (&'a str, u8);

/// Whether `--wide` has disabled the width limit.
static IS_WIDE: AtomicBool = AtomicBool::new(false);

/// Disables the width limit for the rest of the process, so that tables are complete, as they are
/// in a pipe.
pub(crate) fn disable_width_limit() {
    IS_WIDE.store(true, Ordering::Relaxed);
}

/// Returns the maximum table width: `COLUMNS` if it is exported, or else the width of the terminal
/// on stdout. Returns `None` if neither is available or `--wide` is set.
pub(crate) fn max_width() -> Option<usize> {
    if IS_WIDE.load(Ordering::Relaxed) {
        return None;
    }

    let configured = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let terminal_width = || tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col));
    configured.or_else(terminal_width).filter(|columns| *columns > 0)
}

/// The number of spaces between two columns.
const COLUMN_GAP: usize = 2;
/// The minimum width to which text in the last column is wrapped.
const MIN_WRAP_WIDTH: usize = 16;

/// Renders a table that fits `width` if possible, first by dropping columns and then by wrapping
/// the last column.
pub(crate) fn render<const N: usize>(
    columns: [Column<'_>; N],
    rows: &[[String; N]],
    width: Option<usize>,
) -> String {
    let measure_column = |index: usize| {
        let cells = rows.iter().filter_map(|row| row.get(index));
        let cell_widths = cells.map(|cell| escape(cell).chars().count());
        let title_width = columns.get(index).map_or(0, |(title, _)| title.len());
        cell_widths.max().unwrap_or(0).max(title_width)
    };
    let widths: Vec<usize> = (0..N).map(measure_column).collect();
    let column_width = |index: &usize| widths.get(*index).copied().unwrap_or(0);
    let total_width = |visible: &[usize]| {
        visible.iter().map(|index| column_width(index) + COLUMN_GAP).sum::<usize>()
    };
    let drop_order = |index: &usize| columns.get(*index).map_or(0, |column| column.1);

    // The total includes a gap after the last column, which is not printed.
    let mut visible: Vec<usize> = (0..N).collect();
    while let Some(width) = width
        && total_width(&visible) > width + COLUMN_GAP
        && let Some(dropped) = visible.iter().copied().max_by_key(drop_order)
        && drop_order(&dropped) > 0
    {
        visible.retain(|index| *index != dropped);
    }

    let last = visible.last().copied().unwrap_or(0);
    let wrap_width = width.map(|width| {
        let available =
            (width + column_width(&last) + COLUMN_GAP).saturating_sub(total_width(&visible));
        available.max(MIN_WRAP_WIDTH)
    });
    let render_cell = |row: &[String; N], index: usize| {
        let text = row.get(index).map(|text| escape(text).into_owned()).unwrap_or_default();
        match wrap_width {
            Some(width) if index == last => text_wrap::wrap_words(&text, width, width).join("\n"),
            _ => text,
        }
    };

    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::TableStyle::new());
    table.set_header(
        visible.iter().filter_map(|index| columns.get(*index)).map(|(title, _)| *title),
    );
    table.add_rows(
        rows.iter()
            .map(|row| visible.iter().map(|index| render_cell(row, *index)).collect::<Vec<_>>()),
    );
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }

    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_dropped_in_order_until_table_fits() {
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
            let text = render(columns, &rows, width);
            let header: Vec<&str> =
                text.lines().next().unwrap_or_default().split_whitespace().collect();
            assert_eq!(header, titles, "{width:?}\n{text}");
            let widest = text.lines().map(|line| line.chars().count()).max().unwrap_or(0);
            assert!(width.is_none_or(|width| width < 38 || widest <= width), "{width:?}\n{text}");
        }
    }

    #[test]
    fn long_last_column_is_wrapped() {
        let rows =
            [["a".to_owned(), "newest of day 2026-11-22; newest of week 2026-W47".to_owned()]];
        let text = render([("ID", 0), ("WHY", 0)], &rows, Some(30));
        assert!(text.lines().all(|line| line.chars().count() <= 30), "{text}");
        assert_eq!(text.split_whitespace().count(), 2 + 1 + 8, "{text}");
    }
}
