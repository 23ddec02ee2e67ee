//! Finds the breaking changes between two versions of an event's JSON Schema, for `postbox schema check`. During a
//! rollout, consumers of both versions read events of both, so a change must be compatible in both directions.
//!
//! `json-schema-diff` 0.1.8 is unsuitable: it overflows the stack on recursive schemas, and checks only one direction.

use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// A change that can break a consumer. The field names are the keys of the command's JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct BreakingChange {
    /// The field's path, such as `customer.addresses[].city`. Empty for the event as a whole.
    pub(crate) field: String,
    pub(crate) what: String,
    pub(crate) breaks: Affected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Affected {
    /// Consumers of the old version that receive new events.
    OldConsumers,
    /// Consumers of the new version that receive old events.
    NewConsumers,
    /// The check cannot determine the effect, so the change counts as incompatible.
    Unclear,
}

const REFERENCES: [&str; 3] = ["$ref", "$dynamicRef", "$recursiveRef"];

/// Keywords through which a schema includes fields from other schemas.
const COMPOSING: [&str; 6] = ["$ref", "allOf", "anyOf", "oneOf", "if", "dependentSchemas"];

/// Keywords that the comparison understands. A change to any other validation keyword is reported as unclear.
const COMPARED: [&str; 12] = [
    "$ref",
    "type",
    "enum",
    "const",
    "properties",
    "required",
    "additionalProperties",
    "items",
    "prefixItems",
    "allOf",
    "anyOf",
    "oneOf",
];

/// Keywords that do not constrain values.
const NON_VALIDATING: [&str; 13] = [
    "$schema",
    "$id",
    "$anchor",
    "$defs",
    "definitions",
    "$comment",
    "title",
    "description",
    "default",
    "examples",
    "deprecated",
    "readOnly",
    "writeOnly",
];

/// Lists the breaking changes from `old` to `new`. An empty list means that both versions can be in use at once.
pub(crate) fn breaking_changes(old: &Value, new: &Value) -> Vec<BreakingChange> {
    let mut comparison = Comparison { old_document: old, new_document: new, seen: BTreeSet::new(), found: Vec::new() };
    comparison.compare("", old, new);

    if bundled_subschemas(old) != bundled_subschemas(new) {
        comparison.add(
            "",
            Affected::Unclear,
            "references inside a subschema with its own `$id` are not followed; hint: compare that subschema separately",
        );
    }
    comparison.found
}

/// Subschemas that have their own `$id` and contain references relative to it. `resolve` would look those up in the root
/// schema, and so miss a change to their real targets.
fn bundled_subschemas(schema: &Value) -> Vec<&Value> {
    let is_local_reference =
        |part: &Value| part.get("$ref").and_then(Value::as_str).is_some_and(|to| to.starts_with('#'));

    let with_id = parts(schema).into_iter().skip(1).filter(|part| part.get("$id").is_some_and(Value::is_string));
    with_id.filter(|part| parts(part).into_iter().any(is_local_reference)).collect()
}

/// References to other files, which the comparison does not read.
pub(crate) fn external_references(schema: &Value) -> BTreeSet<&str> {
    let references = parts(schema).into_iter().filter_map(|part| part.get("$ref")?.as_str());
    references.filter(|to| !is_internal(schema, to)).collect()
}

/// The schema and every value nested in it.
fn parts(schema: &Value) -> Vec<&Value> {
    let mut found = vec![schema];
    let mut next = 0;
    while let Some(part) = found.get(next).copied() {
        found.extend(part.as_object().into_iter().flat_map(Map::values));
        found.extend(part.as_array().into_iter().flatten());
        next += 1;
    }
    found
}

/// Whether a reference points into the document itself, or to one of its subschemas by `$id`.
fn is_internal(document: &Value, to: &str) -> bool {
    let file = to.split('#').next().unwrap_or_default();
    let has_matching_id = |part: &Value| {
        part.get("$id").and_then(Value::as_str).is_some_and(|id| ends_with(id, file) || ends_with(file, id))
    };

    file.is_empty() || parts(document).into_iter().any(has_matching_id)
}

/// Whether `address` equals `file`, or ends with it after a `/`.
fn ends_with(address: &str, file: &str) -> bool {
    let folder = address.trim_end_matches('#').strip_suffix(file.trim_end_matches('#'));
    folder.is_some_and(|folder| folder.is_empty() || folder.ends_with('/'))
}

/// Walks both versions of a schema together, and collects the breaking changes.
struct Comparison<'a> {
    /// The root schemas, against which references are resolved.
    old_document: &'a Value,
    new_document: &'a Value,
    /// The addresses of the pairs already compared, so that recursive schemas terminate.
    seen: BTreeSet<(usize, usize)>,
    found: Vec<BreakingChange>,
}

impl<'a> Comparison<'a> {
    fn add(&mut self, field: &str, breaks: Affected, what: impl Into<String>) {
        self.found.push(BreakingChange { field: field.into(), what: what.into(), breaks });
    }

    /// Compares the two versions of the subschema for `field`, and everything nested in it.
    fn compare(&mut self, field: &str, old: &'a Value, new: &'a Value) {
        let addresses = (std::ptr::from_ref(old) as usize, std::ptr::from_ref(new) as usize);
        if !self.seen.insert(addresses) {
            return;
        }

        match (resolve(self.old_document, old), resolve(self.new_document, new)) {
            (None, None) => {}
            // The keywords beside `$ref` are compared below.
            (Some(old_target), Some(new_target)) => self.compare(field, old_target, new_target),
            // Only one version has a reference. Its target replaces it, which loses the keywords beside `$ref`.
            (old_target, new_target) => {
                let referring = if old_target.is_some() { old } else { new };
                if !is_bare_reference(referring) {
                    self.unclear(field, "$ref");
                }
                return self.compare(field, old_target.unwrap_or(old), new_target.unwrap_or(new));
            }
        }

        // Before draft 2020-12, `items` can be a list with one schema for each position of a tuple.
        if let (Some(before), Some(after)) = (old.as_array(), new.as_array())
            && before.len() == after.len()
        {
            return self.compare_pairwise(field, before, after);
        }

        // Boolean schemas and lists of different lengths have no keywords to compare.
        let are_objects = old.is_object() && new.is_object();
        if old != new && !are_objects {
            return self.add(field, Affected::Unclear, format!("schema changed from {old} to {new}"));
        }

        self.compare_types(field, &types(old), &types(new));
        self.compare_values(field, values(old), values(new));
        self.compare_properties(field, old, new);
        self.compare_subschemas(field, old, new);
        self.compare_other_keywords(field, old, new);
        self.compare_unresolved_references(field, old, new);
    }

    fn compare_pairwise(&mut self, field: &str, old: &'a [Value], new: &'a [Value]) {
        for (before, after) in old.iter().zip(new) {
            self.compare(field, before, after);
        }
    }

    /// Compares the keywords whose value is a schema, or a list of schemas.
    fn compare_subschemas(&mut self, field: &str, old: &'a Value, new: &'a Value) {
        for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
            // The schema `true` accepts every value, as a missing keyword does.
            let subschema = |schema: &'a Value| schema.get(keyword).filter(|value| **value != Value::Bool(true));
            match (subschema(old), subschema(new)) {
                (Some(before), Some(after)) => self.compare(&format!("{field}{suffix}"), before, after),
                (None, None) => {}
                _ => self.unclear(field, keyword),
            }
        }

        for keyword in ["prefixItems", "allOf", "anyOf", "oneOf"] {
            let list = |schema: &'a Value| schema.get(keyword).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            let before = list(old);
            let after = list(new);

            if before.len() == after.len() {
                self.compare_pairwise(field, before, after);
            } else {
                self.unclear(field, keyword);
            }
        }
    }

    /// Reports each keyword that the comparison does not understand, if its effect may have changed.
    fn compare_other_keywords(&mut self, field: &str, old: &'a Value, new: &'a Value) {
        let all = keywords(old).chain(keywords(new));
        let others = all.filter(|keyword| !COMPARED.contains(keyword) && !NON_VALIDATING.contains(keyword));

        for keyword in others.collect::<BTreeSet<_>>() {
            if self.may_have_changed(keyword, old, new) {
                self.unclear(field, keyword);
            }
        }
    }

    fn may_have_changed(&self, keyword: &str, old: &'a Value, new: &'a Value) -> bool {
        if old.get(keyword) != new.get(keyword) {
            return true;
        }

        // An unchanged keyword can refer to another part of the document that did change.
        if self.old_document != self.new_document && has_reference(old, keyword) {
            return true;
        }

        // The `unevaluated*` keywords also depend on the fields of composed and referenced schemas.
        let is_composed = COMPOSING.iter().any(|part| old.get(part).is_some());
        let depends_on_fields = keyword.starts_with("unevaluated") && is_composed;
        depends_on_fields && fields(self.old_document, old) != fields(self.new_document, new)
    }

    /// Compares references that are external, or that `resolve` cannot follow.
    fn compare_unresolved_references(&mut self, field: &str, old: &Value, new: &Value) {
        let before = old.get("$ref").filter(|_| resolve(self.old_document, old).is_none());
        let after = new.get("$ref").filter(|_| resolve(self.new_document, new).is_none());

        let points_into_document = before.and_then(Value::as_str).is_some_and(|to| is_internal(self.old_document, to));
        let target_may_differ = points_into_document && self.old_document != self.new_document;
        if before != after || target_may_differ {
            self.unclear(field, "$ref");
        }
    }

    fn unclear(&mut self, field: &str, keyword: &str) {
        self.add(
            field,
            Affected::Unclear,
            format!("`{keyword}` differs; hint: check that each version accepts the other's events"),
        );
    }

    fn compare_types(&mut self, field: &str, old: &BTreeSet<&str>, new: &BTreeSet<&str>) {
        let text = |types: &BTreeSet<&str>| types.iter().copied().collect::<Vec<_>>().join(" or ");
        let accepts = |types: &BTreeSet<&str>, name: &str| {
            types.contains(name) || (name == "integer" && types.contains("number"))
        };

        // An empty set means that `type` is absent. Other keywords may still restrict the type, so the effect is unknown.
        if old.is_empty() != new.is_empty() {
            return self.unclear(field, "type");
        }

        let what = || format!("type changed from {} to {}", text(old), text(new));
        if !new.iter().all(|item| accepts(old, item)) {
            self.add(field, Affected::OldConsumers, what());
        }
        if !old.iter().all(|item| accepts(new, item)) {
            self.add(field, Affected::NewConsumers, what());
        }
    }

    fn compare_values(&mut self, field: &str, old: Option<Vec<&Value>>, new: Option<Vec<&Value>>) {
        let (old, new) = match (old, new) {
            (None, None) => return,
            (Some(old), Some(new)) => (old, new),
            (None, Some(_)) => {
                return self.add(field, Affected::NewConsumers, "restricted to a fixed set of values");
            }
            (Some(_), None) => {
                return self.add(field, Affected::OldConsumers, "no longer restricted to a fixed set of values");
            }
        };

        let difference = |some: &[&Value], others: &[&Value]| {
            let difference = some.iter().filter(|value| !others.contains(value));
            difference.map(ToString::to_string).collect::<Vec<_>>().join(", ")
        };
        let added = difference(&new, &old);
        let removed = difference(&old, &new);

        if !added.is_empty() {
            self.add(field, Affected::OldConsumers, format!("allowed values added: {added}"));
        }
        if !removed.is_empty() {
            self.add(field, Affected::NewConsumers, format!("allowed values removed: {removed}"));
        }
    }

    fn compare_properties(&mut self, field: &str, old: &'a Value, new: &'a Value) {
        let old_properties = properties(old);
        let new_properties = properties(new);
        let names = old_properties.into_iter().chain(new_properties).flat_map(Map::keys).map(String::as_str);

        for name in names.chain(required(old)).chain(required(new)).collect::<BTreeSet<_>>() {
            let path = if field.is_empty() { name.to_owned() } else { format!("{field}.{name}") };
            let was_required = required(old).any(|item| item == name);
            let is_required = required(new).any(|item| item == name);

            match (old_properties.and_then(|all| all.get(name)), new_properties.and_then(|all| all.get(name))) {
                (Some(_), None) => {
                    // Old consumers may read even an optional field. `continue` avoids a second report about `required`.
                    self.add(&path, Affected::OldConsumers, "field removed");
                    if forbids_additional_fields(new) {
                        self.add(
                            &path,
                            Affected::NewConsumers,
                            "present in old events, but the new schema forbids additional fields",
                        );
                    }
                    continue;
                }
                (None, Some(_)) if forbids_additional_fields(old) => {
                    self.add(
                        &path,
                        Affected::OldConsumers,
                        "field added, but the old schema forbids additional fields",
                    );
                }
                (None, Some(after)) => {
                    // The old version validates this name against `additionalProperties`, so that was the field's schema.
                    if let Some(others) = old.get("additionalProperties").filter(|others| others.is_object()) {
                        self.compare(&path, others, after);
                    }
                }
                (Some(before), Some(after)) => self.compare(&path, before, after),
                _ => {}
            }

            if was_required && !is_required {
                self.add(&path, Affected::OldConsumers, "changed from required to optional");
            }
            if is_required && !was_required {
                self.add(&path, Affected::NewConsumers, "newly required, but old events may lack it");
            }
        }
    }
}

/// Resolves the schema's `$ref`, if it points into the document.
fn resolve<'a>(document: &'a Value, schema: &Value) -> Option<&'a Value> {
    let own = document.get("$id").and_then(Value::as_str).unwrap_or_default();
    let (file, pointer) = schema.get("$ref")?.as_str()?.split_once('#')?;
    document.pointer(pointer).filter(|_| file.is_empty() || ends_with(own, file))
}

/// Whether no keyword other than `$ref` constrains the schema's values.
fn is_bare_reference(schema: &Value) -> bool {
    keywords(schema).all(|keyword| keyword == "$ref" || NON_VALIDATING.contains(&keyword))
}

/// Whether the keyword is a reference, or its value may contain one.
fn has_reference(schema: &Value, keyword: &str) -> bool {
    if REFERENCES.contains(&keyword) {
        return true;
    }

    let text = schema[keyword].to_string();
    REFERENCES.iter().any(|name| text.contains(&format!("\"{name}\"")))
}

fn keywords(schema: &Value) -> impl Iterator<Item = &str> {
    schema.as_object().into_iter().flat_map(Map::keys).map(String::as_str)
}

fn types(schema: &Value) -> BTreeSet<&str> {
    match schema.get("type") {
        Some(Value::String(item)) => BTreeSet::from([item.as_str()]),
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
        _ => BTreeSet::new(),
    }
}

/// The only values that the schema allows, if it lists them. A value must satisfy both `enum` and `const`.
fn values(schema: &Value) -> Option<Vec<&Value>> {
    match (schema.get("enum"), schema.get("const")) {
        (Some(Value::Array(values)), Some(only)) => Some(values.iter().filter(|value| *value == only).collect()),
        (Some(Value::Array(values)), None) => Some(values.iter().collect()),
        (_, item) => item.map(|value| vec![value]),
    }
}

fn properties(schema: &Value) -> Option<&Map<String, Value>> {
    schema.get("properties").and_then(Value::as_object)
}

fn required(schema: &Value) -> impl Iterator<Item = &str> {
    schema.get("required").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

/// Everything that a schema and the schemas it includes evaluate: field names, tuple lengths and external references.
fn fields<'a>(document: &'a Value, schema: &'a Value) -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut parts = vec![schema];

    while let Some(part) = parts.pop() {
        if !seen.insert(std::ptr::from_ref(part) as usize) {
            continue;
        }

        match (resolve(document, part), part.get("$ref")) {
            (Some(target), _) => parts.push(target),
            (None, Some(unresolved)) => {
                fields.insert(unresolved.to_string());
            }
            (None, None) => {}
        }

        for keyword in ["properties", "patternProperties"] {
            fields.extend(part.get(keyword).and_then(Value::as_object).into_iter().flat_map(Map::keys).cloned());
        }
        for keyword in ["additionalProperties", "items", "contains"] {
            fields.extend(part.get(keyword).map(|_| keyword.to_owned()));
        }
        fields.extend(part.get("prefixItems").and_then(Value::as_array).map(|items| items.len().to_string()));

        parts.extend(["if", "then", "else"].iter().filter_map(|keyword| part.get(keyword)));
        let several = ["allOf", "anyOf", "oneOf"].iter().filter_map(|keyword| part.get(keyword)?.as_array());
        parts.extend(several.flatten());
        parts.extend(part.get("dependentSchemas").and_then(Value::as_object).into_iter().flat_map(Map::values));
    }
    fields
}

fn forbids_additional_fields(schema: &Value) -> bool {
    ["additionalProperties", "unevaluatedProperties"]
        .iter()
        .any(|others| schema.get(others) == Some(&Value::Bool(false)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Formats each breaking change as `field: affected: description`.
    fn changes(old: &Value, new: &Value) -> Vec<String> {
        breaking_changes(old, new).iter().map(|b| format!("{}: {:?}: {}", b.field, b.breaks, b.what)).collect()
    }

    fn order(properties: Value, required: Value) -> Value {
        json!({"type": "object", "properties": properties, "required": required})
    }

    #[test]
    fn optional_fields_and_descriptions_are_compatible() {
        let old = order(json!({"total": {"type": "number"}}), json!(["total"]));
        for new in [
            old.clone(),
            order(json!({"total": {"type": "number"}, "note": {"type": "string"}}), json!(["total"])),
            order(json!({"total": {"type": "number", "description": "in cents"}}), json!(["total"])),
        ] {
            assert_eq!(changes(&old, &new), [""; 0]);
        }

        // `unevaluatedProperties` is unclear only if the set of fields that it covers changes. Here and below, it does not.
        let paid = |note| {
            json!({
                "properties": {"by": {"oneOf": [{"properties": {"card": {}}}], "unevaluatedProperties": false}, "note": note},
            })
        };
        assert_eq!(changes(&paid(json!({})), &paid(json!({"description": "free text"}))), [""; 0]);

        let base = |id| {
            json!({
                "allOf": [{"$ref": "#/$defs/s"}],
                "unevaluatedProperties": false,
                "$defs": {"s": {"properties": {"id": id}}},
            })
        };
        assert_eq!(changes(&base(json!({})), &base(json!({"description": "its number"}))), [""; 0]);
    }

    #[test]
    fn removed_and_required_fields_and_changed_types_break() {
        let old = order(json!({"note": {"type": "string"}, "total": {"type": "integer"}}), json!(["total"]));
        let new = order(json!({"currency": {"type": "string"}, "total": {"type": "string"}}), json!(["currency"]));

        assert_eq!(
            changes(&old, &new),
            [
                "currency: NewConsumers: newly required, but old events may lack it",
                "note: OldConsumers: field removed",
                "total: OldConsumers: type changed from integer to string",
                "total: NewConsumers: type changed from integer to string",
                "total: OldConsumers: changed from required to optional",
            ]
        );
    }

    #[test]
    fn a_wider_type_or_choice_breaks_old_consumers_only() {
        let old = order(json!({"state": {"enum": ["new", "paid"]}, "total": {"type": "integer"}}), json!([]));
        let new = order(json!({"state": {"enum": ["new", "paid", "sent"]}, "total": {"type": "number"}}), json!([]));

        let widened = breaking_changes(&old, &new);
        let narrowed = breaking_changes(&new, &old);

        assert_eq!(widened.iter().map(|b| b.breaks).collect::<Vec<_>>(), [Affected::OldConsumers; 2]);
        assert_eq!(narrowed.iter().map(|b| b.breaks).collect::<Vec<_>>(), [Affected::NewConsumers; 2]);
    }

    #[test]
    fn a_constant_beside_a_choice_is_compared() {
        let old = json!({"enum": ["new", "paid"], "const": "new"});
        let new = json!({"enum": ["new", "paid"], "const": "paid"});

        let affected = Vec::from_iter(breaking_changes(&old, &new).iter().map(|change| change.breaks));

        assert_eq!(affected, [Affected::OldConsumers, Affected::NewConsumers]);
    }

    #[test]
    fn indirect_constraints_are_compared() {
        for (old, new, affected) in [
            (json!({"required": ["a"]}), json!({"required": ["a", "b"]}), Affected::NewConsumers),
            (json!({"anyOf": [{"required": ["a"]}]}), json!({"anyOf": [{}]}), Affected::OldConsumers),
            (
                json!({"unevaluatedProperties": false}),
                json!({"unevaluatedProperties": false, "properties": {"a": {}}}),
                Affected::OldConsumers,
            ),
            (
                json!({"additionalProperties": {"type": "integer"}}),
                json!({"additionalProperties": {"type": "integer"}, "properties": {"a": {"type": ["integer", "string"]}}}),
                Affected::OldConsumers,
            ),
            (
                json!({
                    "$id": "https://shop/o.json",
                    "properties": {"a": {"$ref": "o.json#/$defs/s"}},
                    "$defs": {"s": {"type": "integer"}},
                }),
                json!({
                    "$id": "https://shop/o.json",
                    "properties": {"a": {"$ref": "o.json#/$defs/s"}},
                    "$defs": {"s": {"type": "number"}},
                }),
                Affected::OldConsumers,
            ),
            (
                json!({"$id": "o", "items": [{"$ref": "o#/$defs/s"}], "$defs": {"s": {"type": "integer"}}}),
                json!({"$id": "o", "items": [{"$ref": "o#/$defs/s"}], "$defs": {"s": {"type": "number"}}}),
                Affected::OldConsumers,
            ),
        ] {
            assert_eq!(
                breaking_changes(&old, &new).iter().map(|b| b.breaks).collect::<Vec<_>>(),
                [affected],
                "{old} {new}"
            );
        }
    }

    #[test]
    fn references_to_other_files_are_named() {
        let money = json!({
            "$id": "order.json",
            "properties": {"total": {"$ref": "money.json#/usd"}, "of": [{"$ref": "#/a"}, {"$ref": "order.json#/a"}]},
            "a": {},
        });
        assert_eq!(external_references(&money).into_iter().collect::<Vec<_>>(), ["money.json#/usd"]);
    }

    #[test]
    fn finds_a_change_in_a_recursive_schema() {
        let schema = |city: Value| {
            json!({
                "properties": {"stops": {"type": "array", "items": {"anyOf": [{"$ref": "#/$defs/stop"}, {"type": "null"}]}}},
                "$defs": {"stop": {"properties": {"city": city, "next": {"$ref": "#/$defs/stop"}}}},
            })
        };

        let found = changes(&schema(json!({"type": "string"})), &schema(json!({"type": "array"})));
        assert_eq!(found[0], "stops[].city: OldConsumers: type changed from string to array");
        // The change is reported once for old consumers and once for new ones, and not again under `next`.
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn unsupported_changes_are_unclear() {
        for (old, new) in [
            (json!({"pattern": "a"}), json!({"pattern": "b"})),
            (json!({"a keyword of tomorrow": 1}), json!({})),
            (json!({"anyOf": [{"type": "string"}]}), json!({"anyOf": []})),
            (json!({"$ref": "https://example.com/order-1.json"}), json!({"$ref": "https://example.com/order-2.json"})),
            (json!({"type": "string"}), json!({})),
            (json!(true), json!(false)),
            // Only one version has a reference, and there is a constraint beside it.
            (
                json!({"type": "string"}),
                json!({"$ref": "#/$defs/s", "maxLength": 2, "$defs": {"s": {"type": "string"}}}),
            ),
            // `not` is not compared, and the target of its reference changes.
            (
                json!({"not": {"$ref": "#/$defs/s"}, "$defs": {"s": {"type": "string"}}}),
                json!({"not": {"$ref": "#/$defs/s"}, "$defs": {"s": {"type": "number"}}}),
            ),
            // The next four change a target that `resolve` cannot find: by an anchor, by an `$id`, within a bundled
            // subschema, and by a dynamic anchor.
            (
                json!({"$ref": "#s", "$defs": {"s": {"$anchor": "s"}}}),
                json!({"$ref": "#s", "$defs": {"s": {"$anchor": "s", "not": {}}}}),
            ),
            (
                json!({"$ref": "https://shop/s.json", "$defs": {"s": {"$id": "s.json", "type": "integer"}}}),
                json!({"$ref": "https://shop/s.json", "$defs": {"s": {"$id": "s.json", "type": "string"}}}),
            ),
            (
                json!({
                    "$defs": {"id": {}, "c": {"$id": "c", "items": {"$ref": "#/$defs/id"}, "$defs": {"id": {"type": "integer"}}}},
                    "items": {"$ref": "#/$defs/c"},
                }),
                json!({
                    "$defs": {"id": {}, "c": {"$id": "c", "items": {"$ref": "#/$defs/id"}, "$defs": {"id": {"type": "string"}}}},
                    "items": {"$ref": "#/$defs/c"},
                }),
            ),
            (
                json!({"$dynamicRef": "#s", "$defs": {"s": {"$dynamicAnchor": "s", "type": "string"}}}),
                json!({"$dynamicRef": "#s", "$defs": {"s": {"$dynamicAnchor": "s", "type": "number"}}}),
            ),
            // The new field changes what `unevaluatedProperties` forbids.
            (
                json!({
                    "allOf": [{"$ref": "#/$defs/s"}],
                    "unevaluatedProperties": false,
                    "$defs": {"s": {"properties": {"a": {}}}},
                }),
                json!({
                    "allOf": [{"$ref": "#/$defs/s"}],
                    "unevaluatedProperties": false,
                    "$defs": {"s": {"properties": {"a": {}, "b": {}}}},
                }),
            ),
        ] {
            assert_eq!(
                breaking_changes(&old, &new).iter().map(|b| b.breaks).collect::<Vec<_>>(),
                [Affected::Unclear],
                "{old} {new}"
            );
        }
    }
}
