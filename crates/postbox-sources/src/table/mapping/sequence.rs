//! Finds the sequence that generates an event store's positions, and refuses one that hands them out of order.

use super::Mapping;
use crate::db::sql::{Connection, join};
use crate::error::refused;
use crate::table::catalog::{self, Sequence};
use postbox_engine::SourceError;

pub(super) async fn find(connection: &Connection, mapping: &Mapping) -> Result<Sequence, SourceError> {
    let Mapping { table, description, key, dialect, .. } = mapping;
    let refuse = |problem: String, hint: &str| {
        refused(format!("table {}: {problem}; hint: in {}, {hint}", description.label(), table.section()))
    };
    let own = key.column.as_ref().and_then(|column| column.sequence.clone());
    let sequence = match (&table.options.sequence, own) {
        (Some(name), _) => catalog::named_sequence(connection, name).await?.ok_or_else(|| {
            refuse(format!("the sequence {name} does not exist"), "set sequence to its name as SQL writes it")
        })?,
        (None, Some(own)) => own,
        (None, None) => {
            let mut usual = Vec::new();
            for name in table.preset.iter().flat_map(|preset| &preset.sequences) {
                let name = format!("{}.{}", dialect.identifier(&description.schema), dialect.identifier(name));
                usual.extend(catalog::named_sequence(connection, &name).await?);
            }
            let [only] = <[_; 1]>::try_from(usual).map_err(|usual| {
                let problem = match join(usual.iter().map(|sequence| &sequence.name), " or ") {
                    names if names.is_empty() => format!("no sequence is known to generate its position {}", key.label),
                    names => format!("its position {} could come from {names}", key.label),
                };
                refuse(problem, "set sequence to the sequence that the writers call nextval() on")
            })?;
            only
        }
    };
    if sequence.increment > 1 && key.column.as_ref().is_some_and(|column| column.sequence.is_none()) {
        return Err(refused(format!(
            "the sequence {} has INCREMENT {}, so writers take their positions in blocks, and events could be skipped; \
             hint: make the writers draw each position by itself (in Hibernate: allocationSize = 1) from a sequence with \
             INCREMENT 1, or add a done marker and use type = \"table\"",
            sequence.name, sequence.increment
        )));
    }
    require_monotonic(&sequence)?;
    Ok(sequence)
}

/// A position from a cached block can commit long after its gap was given up.
pub(crate) fn require_monotonic(sequence: &Sequence) -> Result<(), SourceError> {
    let Sequence { name, cache, increment, .. } = sequence;
    match sequence.is_monotonic() {
        true => Ok(()),
        false => Err(refused(format!(
            "the sequence {name} has CACHE {cache} and INCREMENT {increment}, so events could be skipped; hint: ALTER \
             SEQUENCE {name} CACHE 1 INCREMENT 1, provided that no writer allocates positions in blocks"
        ))),
    }
}
