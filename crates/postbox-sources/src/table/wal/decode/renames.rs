//! Finds the current names of a row's columns, for a row that was written before they were renamed. The WAL has only the
//! names and the order of that time, and the catalog has only today's. This module has no I/O.

use crate::table::wal::pgoutput::Attribute;

/// `current` is the table's columns in their order, with `None` where one was dropped. The result is `None` unless the row
/// fits them in exactly one way.
pub(super) fn current_names(earlier: &[Attribute], current: &[Option<Attribute>]) -> Option<Vec<Attribute>> {
    // The row may have been written before or after the columns were dropped.
    let with_dropped = Vec::from_iter(current.iter().map(Option::as_ref));
    let without_dropped = Vec::from_iter(current.iter().flatten().map(Some));

    match (align(earlier, &with_dropped), align(earlier, &without_dropped)) {
        (Some(one), Some(other)) => (one == other).then_some(one),
        (one, other) => one.or(other),
    }
}

/// Gives each earlier column the name of the current one in its place, or returns `None` if they do not fit. New columns
/// are always last, so the row's columns are the first ones.
fn align(earlier: &[Attribute], current: &[Option<&Attribute>]) -> Option<Vec<Attribute>> {
    let exists = |name: &str| current.iter().flatten().any(|column| column.name == name);

    let mut renamed = Vec::new();
    for (place, old) in earlier.iter().enumerate() {
        let name = match current.get(place)? {
            Some(new) if new.name == old.name => &old.name,
            _ if exists(&old.name) => return None, // the name is in another place now
            Some(new) if new.type_id == old.type_id => &new.name,
            Some(_) => return None,
            None => &old.name, // the column was dropped
        };
        renamed.push(Attribute { name: name.clone(), ..old.clone() });
    }
    Some(renamed)
}

#[cfg(test)]
mod tests {
    use super::{Attribute, current_names};

    /// Names are separated by spaces, `-` is a dropped column, and a name that starts with `#` has another type.
    fn renamed(earlier: &str, current: &str) -> Option<String> {
        let column =
            |name: &str| Attribute { name: name.into(), type_id: name.starts_with('#').into(), type_modifier: -1 };
        let current = Vec::from_iter(current.split(' ').map(|name| (name != "-").then(|| column(name))));
        let columns = current_names(&Vec::from_iter(earlier.split(' ').map(column)), &current)?;
        Some(Vec::from_iter(columns.into_iter().map(|column| column.name)).join(" "))
    }

    #[test]
    fn a_rename_is_found_among_other_changes() {
        assert_eq!(renamed("id a b", "id x b new").as_deref(), Some("id x b"));
        assert_eq!(renamed("id gone a b", "id - x b").as_deref(), Some("id gone x b"));
        assert_eq!(renamed("id a b", "id - x b").as_deref(), Some("id x b"));
    }

    #[test]
    fn a_doubtful_rename_is_not_guessed() {
        assert_eq!(renamed("id a b", "id - x y"), None);
        assert_eq!(renamed("id a", "id #x"), None);
        assert_eq!(renamed("id a b", "id b a"), None);
    }
}
