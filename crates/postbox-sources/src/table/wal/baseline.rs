//! The last state of the publication and the table in which no insert could be missing, and its comparison with the
//! current state. A setting can be changed and restored between two checks, so the comparison uses versions as well as
//! values. This module has no I/O.

use super::keys::{EarlierIds, Keys, Reuse};
use super::position::Lsn;
use super::publication::Coverage;
use crate::sql::join;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// This is a stored format. See [`Coverage`] for the fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::table) struct Baseline {
    version: String,
    settings: String,
    /// The entries and the storage of each member, by its id.
    members: BTreeMap<u32, (String, String)>,
    /// The relations that were members, each with a WAL position after it left. The WAL may still have their inserts.
    former: BTreeMap<u32, u64>,
    has_unaccepted_filter: bool,
    /// Every row that this snapshot does not show was committed after the slot's confirmed position.
    snapshot: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) keys: Option<Keys>,
    /// The SQL condition for the rows that the next lease term sends again, after `postbox rebase`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resend: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) earlier_ids: Option<EarlierIds>,
}

/// A change after which the publication is complete, but during which it may not have been.
#[derive(Debug, PartialEq)]
pub(in crate::table) struct Doubt {
    pub(in crate::table) cause: &'static str,
    /// The members whose inserts may be missing.
    pub(super) members: Vec<u32>,
    /// Whether the change looks as if it was made and then undone. Only the table's rows can then clear the doubt.
    pub(super) looks_undone: bool,
}

impl Baseline {
    /// The baseline that follows this one once `now` is known to be safe. A new stream starts from the default.
    pub(super) fn advance(&self, now: &Coverage) -> Baseline {
        let members = now.members.iter().map(|member| (member.id, (member.entries.clone(), member.storage.clone())));
        let members = BTreeMap::from_iter(members);
        let left = self.members.keys().map(|id| (*id, now.lsn.0));
        let former = self.former.clone().into_iter().chain(left);
        Baseline {
            version: now.version.clone(),
            settings: now.settings.clone(),
            former: former.filter(|(id, _)| !members.contains_key(id) && !now.ignored.contains(id)).collect(),
            members,
            has_unaccepted_filter: !now.filters.is_empty(),
            snapshot: now.snapshot.clone(),
            keys: Keys::advance(self.keys.as_ref(), now.keys.as_ref()),
            resend: None,
            earlier_ids: self.earlier_ids.clone(),
        }
    }

    /// The same baseline for derived ids in a new namespace, in which only the restarted sequence's keys have been used.
    pub(in crate::table) fn rebased(self, reuse: Option<&Reuse>) -> Baseline {
        let Some(Reuse { rows, earlier_ids, now, .. }) = reuse else { return Baseline { keys: None, ..self } };
        Baseline { keys: Some(now.clone()), resend: Some(rows.clone()), earlier_ids: Some(earlier_ids.clone()), ..self }
    }

    /// Forgets the former members whose inserts the stream has passed.
    pub(super) fn pass(&mut self, lsn: Lsn) {
        self.former.retain(|_, left| *left > lsn.0);
    }

    pub(super) fn has_member(&self, id: u32) -> bool {
        self.members.contains_key(&id)
    }

    pub(super) fn has_had_children(&self) -> bool {
        self.members.len() + self.former.len() > 1
    }

    /// The position before which a former member's inserts are events.
    pub(super) fn member_until(&self, id: u32) -> Option<Lsn> {
        self.former.get(&id).copied().map(Lsn)
    }

    /// A row filter that the stream has not run with so far.
    pub(super) fn new_filter<'a>(&self, now: &'a Coverage) -> Option<&'a str> {
        now.unaccepted_filter().filter(|_| !self.has_unaccepted_filter)
    }

    pub(in crate::table) fn doubt(&self, now: &Coverage) -> Option<Doubt> {
        let all = Vec::from_iter(now.members.iter().map(|member| member.id));
        let changed = |differs: fn(Option<&(String, String)>, &str, &str) -> bool| {
            let changed = now.members.iter().filter(|m| differs(self.members.get(&m.id), &m.entries, &m.storage));
            Vec::from_iter(changed.map(|member| member.id))
        };
        let added_again = changed(|before, entries, _| before.is_some_and(|before| before.0 != entries));
        let replaced = changed(|before, _, storage| before.is_none_or(|before| before.1 != storage));
        let is_altered = self.version != now.version && !all.is_empty();
        let (cause, members, looks_undone) = match () {
            () if is_altered && self.settings == now.settings => {
                ("the publication was altered and restored", all, true)
            }
            () if !added_again.is_empty() => ("the table or a child was added to the publication again", all, true),
            () if is_altered => ("the publication was altered", all, false),
            () if !replaced.is_empty() => ("the table or a child is new, or was rewritten", replaced, false),
            () => return None,
        };
        Some(Doubt { cause, members, looks_undone })
    }

    /// The condition for the rows that were inserted or updated since the snapshot. Rows have only the low 32 bits of a
    /// transaction id, and a frozen row can be old enough to look as if it were from the future.
    pub(super) fn written_since_sql(&self) -> String {
        let low_bits = |id: &str| id.parse::<u64>().ok().map(|id| id as u32);
        let mut parts = self.snapshot.split(':').skip(1);
        let first_unstarted = parts.next().and_then(low_bits).unwrap_or_default();
        let running = join(parts.flat_map(|ids| ids.split(',')).filter_map(low_bits), ",");
        format!("(age(xmin) BETWEEN 0 AND age('{first_unstarted}'::xid) OR xmin = ANY ('{{{running}}}'::xid[]))")
    }
}

#[cfg(test)]
mod tests {
    use super::Baseline;

    #[test]
    fn the_stored_form_is_stable() {
        let stored = r#"{"version":"741","settings":"9f","members":{"16384":["16390/",""]},"former":{"16400":23834536},"has_unaccepted_filter":false,"snapshot":"4294967300:4294967305:4294967300,4294967302"}"#;
        let baseline: Baseline = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&baseline).unwrap(), stored);
        assert_eq!(
            baseline.written_since_sql(),
            "(age(xmin) BETWEEN 0 AND age('9'::xid) OR xmin = ANY ('{4,6}'::xid[]))"
        );
    }
}
