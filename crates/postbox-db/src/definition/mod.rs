//! What postbox's SQL defines, on all three databases. `check` and `repair` compare that with a database's catalog.
//!
//! A part is a separately versioned piece of the schema, such as the outbox, and a step is one of its migrations. The
//! files in `schema/current` define a part's newest version. An older version exists only as its migrations, which
//! lack the routines that later versions have replaced.

#![cfg_attr(not(feature = "mysql"), allow(dead_code, reason = "each database uses a share"))]

mod damage;
pub mod lexer;
mod object;
mod parse;
mod product;
pub mod side_tables;
#[cfg(test)]
mod tests;

pub use damage::Damage;
pub use object::{Catalog, Kind, Object};
pub use product::Product;

use parse::Parser;
use postbox::schema::{self, Migration, Part};

impl Product {
    /// All parts, each after those that it needs.
    pub fn parts(self) -> impl Iterator<Item = &'static Part> {
        match self {
            Product::Postgres => schema::POSTGRES.iter().chain(&[side_tables::POSTGRES, side_tables::WAL]),
            Product::MySql => schema::MYSQL.iter().chain(&[side_tables::MYSQL]),
            Product::Sqlite => schema::SQLITE.iter().chain(&[]),
        }
    }

    /// The files that define a part, if `version` is the newest that this build knows, or a later one.
    pub fn current(self, part: &Part, version: i32) -> Option<&'static [&'static str]> {
        let own = self.parts().find(|own| own.name == part.name)?;
        if version < own.steps.len() as i32 {
            return None;
        }

        let mut files = match self {
            Product::Postgres => schema::current::POSTGRES.iter().chain(side_tables::CURRENT_POSTGRES),
            Product::MySql => schema::current::MYSQL.iter().chain(side_tables::CURRENT_MYSQL),
            Product::Sqlite => schema::current::SQLITE.iter().chain(&[]),
        };
        files.find(|(name, _)| *name == part.name).map(|(_, files)| *files)
    }

    /// The objects of a part at this version, in the order of their creation. Version 0 has none.
    pub fn objects(self, part: &Part, version: i32) -> Vec<Object> {
        let mut parser = Parser::new(self);
        match self.current(part, version) {
            Some(files) => files.iter().for_each(|file| parser.read_current(file)),
            None => part.steps.iter().take(version as usize).for_each(|step| parser.read_migration(step.script())),
        }
        parser.finish()
    }

    /// The [`objects`](Product::objects) that a database at this version must have. A newer release may have dropped any
    /// routine that this build does not call, so those of a newer version are left out.
    pub(crate) fn expected(self, part: &Part, version: i32) -> Vec<Object> {
        let is_newer = self.parts().any(|own| own.name == part.name && version > own.steps.len() as i32);

        let mut objects = self.objects(part, version);
        objects.retain(|object| !(is_newer && object.is_routine()));
        objects
    }

    /// The objects that a step adds, without those that it replaces.
    pub fn added_by(self, step: &Migration) -> Vec<Object> {
        self.defined_by(step).filter(|object| !object.is_replacement).collect()
    }

    /// The routines that a step creates even if they exist.
    pub(crate) fn replaced_by(self, step: &Migration) -> Vec<Object> {
        self.defined_by(step).filter(|object| object.is_replacement && object.is_routine()).collect()
    }

    fn defined_by(self, step: &Migration) -> impl Iterator<Item = Object> {
        let mut parser = Parser::new(self);
        parser.read_migration(step.script());
        parser.finish().into_iter()
    }

    /// What shows that a step has run: the columns and primary keys that it adds. Without any, it is its other keys and
    /// new routines, which a database can lack. There is no evidence of a step that only replaces routines, or is not
    /// postbox's.
    pub(crate) fn evidence(self, step: &Migration) -> Vec<Object> {
        let is_own = self.parts().flat_map(|part| part.steps).any(|own| own.template == step.template);
        let mut added = if is_own { self.added_by(step) } else { Vec::new() };

        let is_structure = |object: &Object| matches!(object.kind, Kind::Column | Kind::PrimaryKey);
        let has_structure = added.iter().any(is_structure);
        let is_accessory = |object: &Object| object.kind == Kind::Key || object.is_routine();
        added.retain(|object| if has_structure { is_structure(object) } else { is_accessory(object) });
        added
    }

    /// The rows that a step inserts. Whatever has emptied the table `migration` has deleted those too.
    pub(crate) fn initial_rows(self, step: &Migration) -> Vec<Object> {
        self.added_by(step).into_iter().filter(|object| object.kind == Kind::Rows).collect()
    }

    /// The steps after the version `recorded` that have run nonetheless. The table `migration` lacks them in a copy of
    /// the schema without rows, and after a test cleaner has emptied it.
    pub fn unrecorded(self, part: &Part, recorded: i32, catalog: &Catalog) -> &'static [Migration] {
        let pending = part.steps.get(recorded as usize..).unwrap_or_default();

        let has_run = |step: &Migration| {
            let evidence = self.evidence(step);
            !evidence.is_empty() && evidence.iter().all(|object| catalog.has(object))
        };

        // Only the first step shows that the objects are postbox's. After it, a step implies all earlier ones.
        if recorded == 0 && !pending.first().is_some_and(has_run) {
            return &[];
        }
        pending.iter().rposition(has_run).map_or(&[], |last| &pending[..=last])
    }
}
