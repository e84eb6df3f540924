//! Checks the leaves of the `key` bucket, from their summaries where possible.

use etcdr_schemas::ReadAt;

use super::row::{CheckedLeaf, KeyRecordChecker, KeyRecordFacts, RecordFindings, StatsNameCaches};
use crate::check::summaries::LeafSummaries;
use crate::format::bolt::Db;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page::Node;
use crate::format::bolt::page_reader::LeafVisitor;
use crate::scan::rows::LeafRecordSummary;

/// Checks the leaves of `db`. If `summaries` is set, visits the leaves of the outline instead, and
/// reads `db` only for leaves without a summary.
pub(super) struct LeafCheckVisitor<'a, R> {
    pub(super) checker: KeyRecordChecker<'a>,
    pub(super) db: &'a Db<R>,
    pub(super) summaries: Option<&'a LeafSummaries<KeyRecordFacts>>,
}

impl<R: ReadAt> LeafVisitor for LeafCheckVisitor<'_, R> {
    /// The name caches, a read buffer for the database, and a read buffer for the scratch file.
    type ThreadCache = (StatsNameCaches, ReadWindow, ReadWindow);
    type Out = CheckedLeaf;

    fn visit_leaf(
        &self,
        (cache, db_window, scratch_window): &mut Self::ThreadCache,
        page: u64,
        node: &Node<'_>,
    ) -> (CheckedLeaf, usize) {
        let Some(summaries) = self.summaries else {
            return self.checker.visit_leaf(cache, page, node);
        };

        let summary = match summaries.get(page, scratch_window) {
            Some(summary) => summary,
            None => match self.db.load_node(db_window, page, 0) {
                Ok(real_node) => return self.checker.visit_leaf(cache, page, &real_node),
                Err(error) => {
                    LeafRecordSummary { error: Some(error), ..LeafRecordSummary::default() }
                }
            },
        };
        let heap_bytes = summary.heap_bytes();
        (CheckedLeaf { summary, record_findings: RecordFindings::default() }, heap_bytes)
    }
}
