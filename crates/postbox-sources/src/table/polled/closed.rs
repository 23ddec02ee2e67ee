//! The gaps of an event store that were closed recently. No transaction that drew their positions is still running. But a
//! writer may draw a position in one transaction and insert its row in a later one, so the reader keeps looking for a while.

use crate::db::sql::{Connection, join};
use crate::table::mapping::Mapping;
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};

/// For how long a closed gap is checked, in microseconds.
const CHECKED_FOR: i64 = 10 * 60 * 1_000_000;
/// Only the newest gaps are checked, which bounds the query and the stored form.
const GAPS_MAX: usize = 1_000;

/// The first and the last position of each gap, and the database's time at its first check, or 0. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClosedGaps(Vec<(i64, i64, i64)>);

impl ClosedGaps {
    pub(super) fn add(&mut self, gaps: impl IntoIterator<Item = (i64, i64)>) {
        self.0.extend(gaps.into_iter().map(|(first, last)| (first, last, 0)));
        self.0.drain(..self.0.len().saturating_sub(GAPS_MAX));
    }

    pub(super) fn contains_sql(&self, position: &str) -> String {
        let gaps = join(self.0.iter().map(|(first, last, _)| format!("[{first},{last}]")), ",");
        format!("{position}::bigint <@ '{{{gaps}}}'::int8multirange")
    }

    /// Removes and returns the positions that now have a row. A gap expires only after a last check, however late that is.
    pub(super) async fn take_late_rows(
        &mut self,
        connection: &Connection,
        mapping: &Mapping,
    ) -> Result<Vec<i64>, SourceError> {
        if self.0.is_empty() {
            return Ok(Vec::new());
        }
        let gaps = self.0.iter().map(|(first, last, _)| (*first, *last));
        let sql = format!(
            "SELECT {}; {} LIMIT {GAPS_MAX}",
            mapping.dialect.now(),
            super::positions::rows_in(mapping, gaps, GAPS_MAX)
        );
        let rows = connection.query("look for late events", mapping.guarded(sql)).await?;
        let (now, late) = (rows[0].int(0), Vec::from_iter(rows[1..].iter().map(|row| row.int(0))));
        late.iter().for_each(|position| self.remove(*position));
        self.0.iter_mut().filter(|gap| gap.2 == 0).for_each(|gap| gap.2 = now);
        self.0.retain(|gap| now - gap.2 < CHECKED_FOR || late.len() == GAPS_MAX);
        Ok(late)
    }

    fn remove(&mut self, position: i64) {
        if let Some(n) = self.0.iter().position(|gap| (gap.0..=gap.1).contains(&position)) {
            let (first, last, since) = self.0[n];
            let parts = [(first, position - 1, since), (position + 1, last, since)];
            self.0.splice(n..=n, parts.into_iter().filter(|part| part.0 <= part.1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ClosedGaps, GAPS_MAX};

    #[test]
    fn a_late_row_splits_its_gap() {
        let mut closed = ClosedGaps::default();
        closed.add([(3, 3), (5, 8)]);
        [3, 6, 8].into_iter().for_each(|position| closed.remove(position));
        assert_eq!(closed.0, [(5, 5, 0), (7, 7, 0)]);
    }

    #[test]
    fn the_oldest_gaps_give_way() {
        let mut closed = ClosedGaps::default();
        closed.add((0..=GAPS_MAX as i64).map(|n| (2 * n, 2 * n)));
        assert_eq!((closed.0.len(), closed.0[0].0), (GAPS_MAX, 2));
    }
}
