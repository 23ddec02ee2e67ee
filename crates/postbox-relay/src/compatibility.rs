//! What a change of an event's JSON Schema breaks. While a new version rolls out, consumers of both read events of both, so
//! a change must hold in both directions. Pure: two schemas in, what breaks out.
//!
//! `json-schema-diff` 0.1.8 was tried instead: it overflows the stack where a schema refers to itself, and looks one way only.

use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// One thing that a consumer would stumble over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Break {
    /// Where, as in `customer.addresses[].city`; empty for the event as a whole.
    pub(crate) field: String,
    pub(crate) what: String,
    pub(crate) breaks: Whom,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Whom {
    /// Those that know the old version only, and get new events.
    OldConsumers,
    /// Those of the new version, which still get old events.
    NewConsumers,
    /// What a program cannot judge; never taken for harmless.
    Unclear,
}

const REFERENCES: [&str; 3] = ["$ref", "$dynamicRef", "$recursiveRef"];

/// By these a schema takes fields from others.
const COMPOSING: [&str; 6] = ["$ref", "allOf", "anyOf", "oneOf", "if", "dependentSchemas"];
/// Keywords that are compared below.
const JUDGED: [&str; 12] = [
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
/// Those that say nothing of the values.
const SILENT: [&str; 13] = [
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

/// What breaks when events change from the old schema to the new one; nothing where both can be on their way at once.
pub(crate) fn breaks(old: &Value, new: &Value) -> Vec<Break> {
    let mut comparison = Comparison { documents: (old, new), seen: BTreeSet::new(), found: Vec::new() };
    comparison.compare("", old, new);
    if bundled(old) != bundled(new) {
        comparison.add(
            "",
            Whom::Unclear,
            "a schema within it has an `$id`, and references from there are not followed: compare it by itself",
        );
    }
    comparison.found
}

/// Parts with an address of their own, from which their references count.
fn bundled(schema: &Value) -> Vec<&Value> {
    let refers = |part: &Value| part.get("$ref").and_then(Value::as_str).is_some_and(|to| to.starts_with('#'));
    let named = parts(schema).into_iter().skip(1).filter(|part| part.get("$id").is_some_and(Value::is_string));
    named.filter(|part| parts(part).into_iter().any(refers)).collect()
}

/// Other files that a schema refers to: nothing here reads them.
pub(crate) fn outside(schema: &Value) -> BTreeSet<&str> {
    let references = parts(schema).into_iter().filter_map(|part| part.get("$ref")?.as_str());
    references.filter(|to| !within(schema, to)).collect()
}

/// A schema with all that is in it.
fn parts(schema: &Value) -> Vec<&Value> {
    let (mut found, mut next) = (vec![schema], 0);
    while let Some(part) = found.get(next).copied() {
        found.extend(part.as_object().into_iter().flat_map(Map::values));
        found.extend(part.as_array().into_iter().flatten());
        next += 1;
    }
    found
}

/// A reference leads to the document itself, or to a part that has a name of its own.
fn within(document: &Value, to: &str) -> bool {
    let file = to.split('#').next().unwrap_or_default();
    let named = |part: &Value| {
        part.get("$id").and_then(Value::as_str).is_some_and(|id| ends_with(id, file) || ends_with(file, id))
    };
    file.is_empty() || parts(document).into_iter().any(named)
}

/// An address is another one, or what that is in some folder.
fn ends_with(address: &str, file: &str) -> bool {
    let folder = address.trim_end_matches('#').strip_suffix(file.trim_end_matches('#'));
    folder.is_some_and(|folder| folder.is_empty() || folder.ends_with('/'))
}

struct Comparison<'a> {
    documents: (&'a Value, &'a Value),
    /// Pairs by their addresses: schemas may refer to themselves.
    seen: BTreeSet<(usize, usize)>,
    found: Vec<Break>,
}

impl<'a> Comparison<'a> {
    fn add(&mut self, field: &str, breaks: Whom, what: impl Into<String>) {
        self.found.push(Break { field: field.into(), what: what.into(), breaks });
    }

    fn compare(&mut self, field: &str, old: &'a Value, new: &'a Value) {
        if !self.seen.insert((std::ptr::from_ref(old) as usize, std::ptr::from_ref(new) as usize)) {
            return;
        }
        match (target(self.documents.0, old), target(self.documents.1, new)) {
            (None, None) => {}
            (Some(was), Some(is)) => self.compare(field, was, is), // and below what stands beside the references
            (was, is) => {
                let alone =
                    |schema: &Value| keywords(schema).all(|keyword| keyword == "$ref" || SILENT.contains(&keyword));
                if !(was.is_none() || alone(old)) || !(is.is_none() || alone(new)) {
                    self.unclear(field, "$ref");
                }
                return self.compare(field, was.unwrap_or(old), is.unwrap_or(new));
            }
        }
        if let (Some(was), Some(is)) = (old.as_array(), new.as_array())
            && was.len() == is.len()
        {
            return was.iter().zip(is).for_each(|(was, is)| self.compare(field, was, is));
        }
        if old != new && !(old.is_object() && new.is_object()) {
            return self.add(field, Whom::Unclear, format!("its schema was {old} and is {new}"));
        }
        self.types(field, &types(old), &types(new));
        self.values(field, values(old), values(new));
        self.properties(field, old, new);
        for (keyword, part) in [("items", "[]"), ("additionalProperties", ".*")] {
            let of = |schema: &'a Value| schema.get(keyword).filter(|any| **any != Value::Bool(true));
            match (of(old), of(new)) {
                (Some(was), Some(is)) => self.compare(&format!("{field}{part}"), was, is),
                (None, None) => {}
                _ => self.unclear(field, keyword),
            }
        }
        for keyword in ["prefixItems", "allOf", "anyOf", "oneOf"] {
            let all = |schema: &'a Value| schema.get(keyword).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            let (was, is) = (all(old), all(new));
            if was.len() == is.len() {
                was.iter().zip(is).for_each(|(was, is)| self.compare(field, was, is));
            } else {
                self.unclear(field, keyword);
            }
        }
        let others = keywords(old).chain(keywords(new));
        let others = others.filter(|keyword| !JUDGED.contains(keyword) && !SILENT.contains(keyword));
        for keyword in others.collect::<BTreeSet<_>>() {
            // What leads somewhere else in the document.
            let names = |text: &str| REFERENCES.iter().any(|name| text.contains(&format!("\"{name}\"")));
            let refers = || REFERENCES.contains(&keyword) || names(&old[keyword].to_string());
            // It knows the fields that come from beside it and from elsewhere, too.
            let composed = || COMPOSING.iter().any(|part| old.get(part).is_some());
            let more = || composed() && fields(self.documents.0, old) != fields(self.documents.1, new);
            if old.get(keyword) != new.get(keyword)
                || self.documents.0 != self.documents.1 && refers()
                || keyword.starts_with("unevaluated") && more()
            {
                self.unclear(field, keyword);
            }
        }
        // One that leads out of the document, or is not understood.
        let elsewhere = |schema: &'a Value, document| schema.get("$ref").filter(|_| target(document, schema).is_none());
        let (was, is) = (elsewhere(old, self.documents.0), elsewhere(new, self.documents.1));
        let inside = was.and_then(Value::as_str).is_some_and(|to| within(self.documents.0, to));
        if was != is || inside && self.documents.0 != self.documents.1 {
            self.unclear(field, "$ref");
        }
    }

    fn unclear(&mut self, field: &str, keyword: &str) {
        self.add(
            field,
            Whom::Unclear,
            format!("`{keyword}` differs: see whether each version takes the other's events"),
        );
    }

    fn types(&mut self, field: &str, old: &BTreeSet<&str>, new: &BTreeSet<&str>) {
        let text = |types: &BTreeSet<&str>| types.iter().copied().collect::<Vec<_>>().join(" or ");
        let takes = |by: &BTreeSet<&str>, one: &str| by.contains(one) || one == "integer" && by.contains("number");
        if old.is_empty() != new.is_empty() {
            return self.unclear(field, "type");
        }
        let what = || format!("its type was {} and is {}", text(old), text(new));
        if !new.iter().all(|one| takes(old, one)) {
            self.add(field, Whom::OldConsumers, what());
        }
        if !old.iter().all(|one| takes(new, one)) {
            self.add(field, Whom::NewConsumers, what());
        }
    }

    fn values(&mut self, field: &str, old: Option<Vec<&Value>>, new: Option<Vec<&Value>>) {
        let (old, new) = match (old, new) {
            (None, None) => return,
            (Some(old), Some(new)) => (old, new),
            (None, Some(_)) => {
                return self.add(field, Whom::NewConsumers, "it could be any value, and is one of a few now");
            }
            (Some(_), None) => {
                return self.add(field, Whom::OldConsumers, "it was one of a few values, and may be any now");
            }
        };
        let beyond = |some: &[&Value], others: &[&Value]| {
            let beyond = some.iter().filter(|value| !others.contains(value));
            beyond.map(ToString::to_string).collect::<Vec<_>>().join(", ")
        };
        let (more, gone) = (beyond(&new, &old), beyond(&old, &new));
        if !more.is_empty() {
            self.add(field, Whom::OldConsumers, format!("it may be {more} now"));
        }
        if !gone.is_empty() {
            self.add(field, Whom::NewConsumers, format!("it could be {gone} before"));
        }
    }

    fn properties(&mut self, field: &str, old: &'a Value, new: &'a Value) {
        let (before, now) = (properties(old), properties(new));
        let names = before.into_iter().chain(now).flat_map(Map::keys).map(String::as_str);
        for name in names.chain(required(old)).chain(required(new)).collect::<BTreeSet<_>>() {
            let path = if field.is_empty() { name.to_owned() } else { format!("{field}.{name}") };
            let (was_required, is_required) =
                (required(old).any(|one| one == name), required(new).any(|one| one == name));
            match (before.and_then(|all| all.get(name)), now.and_then(|all| all.get(name))) {
                (Some(_), None) => {
                    self.add(&path, Whom::OldConsumers, "it is gone");
                    if closed(new) {
                        self.add(
                            &path,
                            Whom::NewConsumers,
                            "old events have it, and the new schema takes no other fields",
                        );
                    }
                    continue;
                }
                (None, Some(_)) if closed(old) => {
                    self.add(&path, Whom::OldConsumers, "it is new, and the old schema takes no other fields");
                }
                (None, Some(is)) => {
                    if let Some(others) = old.get("additionalProperties").filter(|others| others.is_object()) {
                        self.compare(&path, others, is);
                    }
                }
                (Some(was), Some(is)) => self.compare(&path, was, is),
                _ => {}
            }
            if was_required && !is_required {
                self.add(&path, Whom::OldConsumers, "it was required, and may be missing now");
            }
            if is_required && !was_required {
                self.add(&path, Whom::NewConsumers, "it is required, and old events may lack it");
            }
        }
    }
}

/// What a reference within the document leads to.
fn target<'a>(document: &'a Value, schema: &Value) -> Option<&'a Value> {
    let own = document.get("$id").and_then(Value::as_str).unwrap_or_default();
    let (file, pointer) = schema.get("$ref")?.as_str()?.split_once('#')?;
    document.pointer(pointer).filter(|_| file.is_empty() || ends_with(own, file))
}

fn keywords(schema: &Value) -> impl Iterator<Item = &str> {
    schema.as_object().into_iter().flat_map(Map::keys).map(String::as_str)
}

fn types(schema: &Value) -> BTreeSet<&str> {
    match schema.get("type") {
        Some(Value::String(one)) => BTreeSet::from([one.as_str()]),
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
        _ => BTreeSet::new(),
    }
}

fn values(schema: &Value) -> Option<Vec<&Value>> {
    match (schema.get("enum"), schema.get("const")) {
        (Some(Value::Array(values)), _) => Some(values.iter().collect()),
        (_, one) => one.map(|value| vec![value]),
    }
}

fn properties(schema: &Value) -> Option<&Map<String, Value>> {
    schema.get("properties").and_then(Value::as_object)
}

fn required(schema: &Value) -> impl Iterator<Item = &str> {
    schema.get("required").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

/// What a schema says of, itself and in all that it takes from others: names of fields, how many places, references that lead out.
fn fields<'a>(document: &'a Value, schema: &'a Value) -> BTreeSet<String> {
    let (mut fields, mut seen, mut parts) = (BTreeSet::new(), BTreeSet::new(), vec![schema]);
    while let Some(part) = parts.pop() {
        if !seen.insert(std::ptr::from_ref(part) as usize) {
            continue;
        }
        match (target(document, part), part.get("$ref")) {
            (Some(there), _) => parts.push(there),
            (None, Some(out)) => _ = fields.insert(out.to_string()),
            (None, None) => {}
        }
        for keyword in ["properties", "patternProperties"] {
            fields.extend(part.get(keyword).and_then(Value::as_object).into_iter().flat_map(Map::keys).cloned());
        }
        for keyword in ["additionalProperties", "items", "contains"] {
            fields.extend(part.get(keyword).map(|_| keyword.to_owned()));
        }
        fields.extend(part.get("prefixItems").and_then(Value::as_array).map(|places| places.len().to_string()));
        parts.extend(["if", "then", "else"].iter().filter_map(|keyword| part.get(keyword)));
        let several = ["allOf", "anyOf", "oneOf"].iter().filter_map(|keyword| part.get(keyword)?.as_array());
        parts.extend(several.flatten());
        parts.extend(part.get("dependentSchemas").and_then(Value::as_object).into_iter().flat_map(Map::values));
    }
    fields
}

fn closed(schema: &Value) -> bool {
    ["additionalProperties", "unevaluatedProperties"]
        .iter()
        .any(|others| schema.get(others) == Some(&Value::Bool(false)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// What breaks, each as `field: whom: what`.
    fn told(old: &Value, new: &Value) -> Vec<String> {
        breaks(old, new).iter().map(|b| format!("{}: {:?}: {}", b.field, b.breaks, b.what)).collect()
    }

    fn order(properties: Value, required: Value) -> Value {
        json!({"type": "object", "properties": properties, "required": required})
    }

    #[test]
    fn what_consumers_of_both_versions_can_read_is_compatible() {
        let old = order(json!({"total": {"type": "number"}}), json!(["total"]));
        for new in [
            old.clone(),
            order(json!({"total": {"type": "number"}, "note": {"type": "string"}}), json!(["total"])),
            order(json!({"total": {"type": "number", "description": "in cents"}}), json!(["total"])),
        ] {
            assert_eq!(told(&old, &new), [""; 0]);
        }
        let paid = |note| json!({"properties": {"by": {"oneOf": [{"properties": {"card": {}}}], "unevaluatedProperties": false}, "note": note}});
        assert_eq!(told(&paid(json!({})), &paid(json!({"description": "free text"}))), [""; 0]);
        let base = |id| json!({"allOf": [{"$ref": "#/$defs/s"}], "unevaluatedProperties": false, "$defs": {"s": {"properties": {"id": id}}}});
        assert_eq!(told(&base(json!({})), &base(json!({"description": "its number"}))), [""; 0]);
    }

    #[test]
    fn removed_and_required_fields_and_changed_types_break() {
        let old = order(json!({"note": {"type": "string"}, "total": {"type": "integer"}}), json!(["total"]));
        let new = order(json!({"currency": {"type": "string"}, "total": {"type": "string"}}), json!(["currency"]));
        assert_eq!(
            told(&old, &new),
            [
                "currency: NewConsumers: it is required, and old events may lack it",
                "note: OldConsumers: it is gone",
                "total: OldConsumers: its type was integer and is string",
                "total: NewConsumers: its type was integer and is string",
                "total: OldConsumers: it was required, and may be missing now",
            ]
        );
    }

    #[test]
    fn a_wider_type_or_choice_breaks_old_consumers_only() {
        let old = order(json!({"state": {"enum": ["new", "paid"]}, "total": {"type": "integer"}}), json!([]));
        let new = order(json!({"state": {"enum": ["new", "paid", "sent"]}, "total": {"type": "number"}}), json!([]));
        let (there, back) = (breaks(&old, &new), breaks(&new, &old));
        assert_eq!(there.iter().map(|b| b.breaks).collect::<Vec<_>>(), [Whom::OldConsumers; 2]);
        assert_eq!(back.iter().map(|b| b.breaks).collect::<Vec<_>>(), [Whom::NewConsumers; 2]);
    }

    #[test]
    fn what_one_schema_asks_for_and_the_other_does_not_know_breaks() {
        for (old, new, whom) in [
            (json!({"required": ["a"]}), json!({"required": ["a", "b"]}), Whom::NewConsumers),
            (json!({"anyOf": [{"required": ["a"]}]}), json!({"anyOf": [{}]}), Whom::OldConsumers),
            (
                json!({"unevaluatedProperties": false}),
                json!({"unevaluatedProperties": false, "properties": {"a": {}}}),
                Whom::OldConsumers,
            ),
            (
                json!({"additionalProperties": {"type": "integer"}}),
                json!({"additionalProperties": {"type": "integer"}, "properties": {"a": {"type": ["integer", "string"]}}}),
                Whom::OldConsumers,
            ),
            (
                json!({"$id": "https://shop/o.json", "properties": {"a": {"$ref": "o.json#/$defs/s"}}, "$defs": {"s": {"type": "integer"}}}),
                json!({"$id": "https://shop/o.json", "properties": {"a": {"$ref": "o.json#/$defs/s"}}, "$defs": {"s": {"type": "number"}}}),
                Whom::OldConsumers,
            ),
            (
                json!({"$id": "o", "items": [{"$ref": "o#/$defs/s"}], "$defs": {"s": {"type": "integer"}}}),
                json!({"$id": "o", "items": [{"$ref": "o#/$defs/s"}], "$defs": {"s": {"type": "number"}}}),
                Whom::OldConsumers,
            ),
        ] {
            assert_eq!(breaks(&old, &new).iter().map(|b| b.breaks).collect::<Vec<_>>(), [whom], "{old} {new}");
        }
    }

    #[test]
    fn references_to_other_files_are_named() {
        let money = json!({"$id": "order.json", "properties": {"total": {"$ref": "money.json#/usd"}, "of": [{"$ref": "#/a"}, {"$ref": "order.json#/a"}]}, "a": {}});
        assert_eq!(outside(&money).into_iter().collect::<Vec<_>>(), ["money.json#/usd"]);
    }

    #[test]
    fn a_change_behind_references_lists_and_choices_is_found_also_where_a_schema_holds_itself() {
        let schema = |city: Value| {
            json!({
                "properties": {"stops": {"type": "array", "items": {"anyOf": [{"$ref": "#/$defs/stop"}, {"type": "null"}]}}},
                "$defs": {"stop": {"properties": {"city": city, "next": {"$ref": "#/$defs/stop"}}}},
            })
        };
        let found = told(&schema(json!({"type": "string"})), &schema(json!({"type": "array"})));
        assert_eq!(found[0], "stops[].city: OldConsumers: its type was string and is array");
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn what_is_not_understood_is_never_called_compatible() {
        for (old, new) in [
            (json!({"pattern": "a"}), json!({"pattern": "b"})),
            (json!({"a keyword of tomorrow": 1}), json!({})),
            (json!({"anyOf": [{"type": "string"}]}), json!({"anyOf": []})),
            (json!({"$ref": "https://example.com/order-1.json"}), json!({"$ref": "https://example.com/order-2.json"})),
            (json!({"type": "string"}), json!({})),
            (json!(true), json!(false)),
            (
                json!({"type": "string"}),
                json!({"$ref": "#/$defs/s", "maxLength": 2, "$defs": {"s": {"type": "string"}}}),
            ),
            (
                json!({"not": {"$ref": "#/$defs/s"}, "$defs": {"s": {"type": "string"}}}),
                json!({"not": {"$ref": "#/$defs/s"}, "$defs": {"s": {"type": "number"}}}),
            ),
            (
                json!({"$ref": "#s", "$defs": {"s": {"$anchor": "s"}}}),
                json!({"$ref": "#s", "$defs": {"s": {"$anchor": "s", "not": {}}}}),
            ),
            (
                json!({"$ref": "https://shop/s.json", "$defs": {"s": {"$id": "s.json", "type": "integer"}}}),
                json!({"$ref": "https://shop/s.json", "$defs": {"s": {"$id": "s.json", "type": "string"}}}),
            ),
            (
                json!({"$defs": {"id": {}, "c": {"$id": "c", "items": {"$ref": "#/$defs/id"}, "$defs": {"id": {"type": "integer"}}}}, "items": {"$ref": "#/$defs/c"}}),
                json!({"$defs": {"id": {}, "c": {"$id": "c", "items": {"$ref": "#/$defs/id"}, "$defs": {"id": {"type": "string"}}}}, "items": {"$ref": "#/$defs/c"}}),
            ),
            (
                json!({"$dynamicRef": "#s", "$defs": {"s": {"$dynamicAnchor": "s", "type": "string"}}}),
                json!({"$dynamicRef": "#s", "$defs": {"s": {"$dynamicAnchor": "s", "type": "number"}}}),
            ),
            (
                json!({"allOf": [{"$ref": "#/$defs/s"}], "unevaluatedProperties": false, "$defs": {"s": {"properties": {"a": {}}}}}),
                json!({"allOf": [{"$ref": "#/$defs/s"}], "unevaluatedProperties": false, "$defs": {"s": {"properties": {"a": {}, "b": {}}}}}),
            ),
        ] {
            assert_eq!(breaks(&old, &new).iter().map(|b| b.breaks).collect::<Vec<_>>(), [Whom::Unclear], "{old} {new}");
        }
    }
}
