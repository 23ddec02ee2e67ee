//! The parser's view of postbox's own SQL.

mod catalogs;
mod routines;

use super::{Catalog, Kind, Object, Parser, Product, lexer};
use std::collections::HashSet;

const PRODUCTS: [Product; 3] = [Product::Postgres, Product::MySql, Product::Sqlite];

fn catalog_of(objects: &[Object]) -> Catalog {
    Catalog(objects.iter().map(Object::key).collect())
}

#[test]
fn a_semicolon_in_a_comment_a_quote_or_a_body_ends_no_statement() {
    let mysql = "-- it's; a comment\nA ';' \"\\\";\" `;` -- b;\n1;\nDELIMITER ;;\nB; é;;\nDELIMITER ;\nC";
    assert_eq!(lexer::statements(mysql, Product::MySql), ["A ';' \"\\\";\" `;` -- b;\n1", "B; é", "C"]);

    let postgres = ["A $1 $x$ ; $y$ $x$", "B '\\'", "C BEGIN ATOMIC CASE END; END"];
    assert_eq!(lexer::statements(&postgres.join("; "), Product::Postgres), postgres);
}

/// Otherwise `repair` would leave a statement out.
#[test]
fn each_current_statement_belongs_to_an_object_that_is_created_once() {
    for product in PRODUCTS {
        for part in product.parts() {
            let objects = product.objects(part, i32::MAX);
            let statements = objects.iter().flat_map(|object| &object.statements);
            let positions: HashSet<usize> = statements.map(|statement| statement.position).collect();

            let script = product.current(part, i32::MAX).unwrap().concat();
            for (position, statement) in lexer::statements(&script, product).into_iter().enumerate() {
                assert!(positions.contains(&position), "{product:?}: {statement}");
            }
        }
    }
}

/// Otherwise `check` would miss an object that a migration has dropped, and `repair` would bring it back.
#[test]
fn the_migrations_leave_no_object_that_the_current_schema_lacks() {
    for product in PRODUCTS {
        for part in product.parts() {
            let mut parser = Parser::new(product);
            part.steps.iter().for_each(|step| parser.read_migration(step.script()));

            let current = catalog_of(&product.objects(part, i32::MAX));
            let mut left = parser.finish();
            left.retain(|object| object.kind != Kind::Rows && !current.has(object));

            assert_eq!(Vec::from_iter(left.iter().map(Object::key)), [""; 0], "{product:?} {}", part.name);
        }
    }
}

#[test]
fn a_new_database_gets_each_routine_once() {
    for product in PRODUCTS {
        for part in product.parts() {
            let script = String::from_iter(part.steps.iter().map(|step| step.script()));
            let statements =
                lexer::statements(&script, product).into_iter().map(|it| it.replacen("OR REPLACE ", "", 1));
            let definitions =
                statements.filter(|it| it.starts_with("CREATE FUNCTION") || it.starts_with("CREATE PROCEDURE"));

            let routines = product.objects(part, i32::MAX).into_iter().filter(Object::is_routine);
            assert_eq!(definitions.count(), routines.count(), "{product:?} {}", part.name);
        }
    }
}

/// Otherwise `check` would report an empty table of an earlier release as damage, which `repair` cannot fix.
#[test]
fn no_version_of_the_queue_needs_rows() {
    for product in PRODUCTS {
        for part in product.parts().filter(|part| part.name == "queue") {
            let objects = part.steps.iter().flat_map(|step| product.objects(part, step.version));
            let rows = Vec::from_iter(objects.filter(|object| object.kind == Kind::Rows).map(|object| object.key()));

            assert_eq!(rows, [""; 0], "{product:?}");
        }
    }
}

/// A new migration must add a column or a routine. It may also just replace routines, and is then repeated.
#[test]
fn each_version_is_recognized_by_its_objects() {
    for product in PRODUCTS {
        for part in product.parts() {
            let mut expected = 0;
            for step in part.steps {
                let is_repeatable = product.added_by(step).is_empty();
                if !is_repeatable {
                    expected = step.version;
                }

                let catalog = catalog_of(&product.objects(part, step.version));
                let found = product.unrecorded(part, 0, &catalog).len() as i32;
                assert_eq!(found, expected, "{product:?} {}", part.name);
            }
        }
    }
}

#[test]
fn a_table_with_other_columns_or_without_its_key_is_not_taken_for_ours() {
    for product in PRODUCTS {
        for (part, kind) in product.parts().flat_map(|part| [(part, Kind::Column), (part, Kind::PrimaryKey)]) {
            let mut objects = product.objects(part, 1);
            objects.remove(objects.iter().position(|object| object.kind == kind).unwrap());

            assert!(product.unrecorded(part, 0, &catalog_of(&objects)).is_empty(), "{product:?} {}", part.name);
        }
    }
}

#[test]
fn a_newer_schema_needs_the_tables_but_no_routine() {
    for product in [Product::Postgres, Product::MySql] {
        let queue = product.parts().find(|part| part.name == "queue").unwrap();
        let newest = queue.steps.len() as i32;

        let mut objects = product.objects(queue, newest);
        objects.retain(|object| !["leave_queue", "queue_lane"].contains(&object.name));
        let missing = |version| {
            let missing = catalog_of(&objects).missing(&product.expected(queue, version));
            Vec::from_iter(missing.iter().map(|object| object.name))
        };

        assert_eq!(missing(newest), ["queue_lane", "leave_queue"]);
        assert_eq!(missing(newest + 1), ["queue_lane"]);
    }
}
