//! Each change of a routine of the queue has a version. A migration records the routine's fingerprint, and the checksum of a
//! released migration is pinned. So a routine cannot change after a release, unless a new migration installs it.

use super::catalogs::words;
use crate::definition::{Object, Product};
use postbox::schema::Part;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

type Fingerprints = BTreeMap<&'static str, String>;

/// The fingerprints ignore comments and white space.
fn fingerprints(objects: &[Object], product: Product) -> Fingerprints {
    let fingerprint = |routine: &Object| {
        let definition = routine.statements[0].template.replacen("CREATE OR REPLACE ", "CREATE ", 1);
        (routine.name, format!("{:016x}", xxh3_64(words(&definition, product).join(" ").as_bytes())))
    };
    objects.iter().filter(|object| object.is_routine()).map(fingerprint).collect()
}

/// The last fingerprint that the migrations have for each routine.
fn recorded(queue: &Part) -> Fingerprints {
    let lines = queue.steps.iter().flat_map(|step| step.template.lines());
    let installed = lines.filter_map(|line| line.strip_prefix("-- install: ")?.split_once(' '));

    installed.map(|(name, fingerprint)| (name, fingerprint.to_owned())).collect()
}

/// The lines that the migrations lack for these routines.
fn missing_lines(queue: &Part, product: Product, objects: &[Object]) -> Vec<String> {
    let recorded = recorded(queue);

    let current = fingerprints(objects, product).into_iter();
    let changed = current.filter(|(name, fingerprint)| recorded.get(name) != Some(fingerprint));
    changed.map(|(name, fingerprint)| format!("-- install: {name} {fingerprint}")).collect()
}

fn queue_of(product: Product) -> &'static Part {
    product.parts().find(|part| part.name == "queue").unwrap()
}

#[test]
fn each_change_of_a_routine_has_a_version() {
    let mut problems = String::new();

    for product in [Product::Postgres, Product::MySql] {
        let queue = queue_of(product);
        for line in missing_lines(queue, product, &product.objects(queue, i32::MAX)) {
            problems += &format!("{product:?}: {line}\n");
        }
    }
    assert!(problems.is_empty(), "{problems}hint: put these lines into the queue's unreleased migration, or a new one");
}

#[test]
fn a_changed_routine_is_noticed() {
    for product in [Product::Postgres, Product::MySql] {
        let queue = queue_of(product);

        // Only the second has changed since the version that added it.
        for (name, old, new) in [("unsubscribe", "PB011", "PB012"), ("subscribe", "300,", "301,")] {
            let mut objects = product.objects(queue, i32::MAX);
            let routine = objects.iter_mut().find(|object| object.name == name).unwrap();
            routine.statements[0].template = routine.statements[0].template.replace(old, new);

            let lines = missing_lines(queue, product, &objects);
            assert!(lines.iter().any(|line| line.starts_with(&format!("-- install: {name} "))), "{product:?} {name}");
        }
    }
}
