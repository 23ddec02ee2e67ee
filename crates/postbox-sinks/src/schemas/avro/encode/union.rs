//! Chooses a union's branch: the one that the value names, or else the only one that it can mean.
//!
//! A value names its branch with the member `-type`, or with a wrapper as in Avro's JSON encoding: `{"string": "a"}`.
//! Only the named types (record, enum and fixed) have a `Shape`.

use super::Writer;
use crate::schemas::avro::{BRANCH_MEMBER, Shape, Type, VALUE_MEMBER};
use crate::schemas::json::{Fit, Json, Mismatch};
use crate::schemas::number::put_zigzag;

impl Writer<'_> {
    /// `configured` is the branch that the option `record` names. `default_depth` is above 0 while a default is written.
    pub(in crate::schemas::avro) fn union(
        &mut self,
        branches: &[Type],
        value: &Json<'_>,
        configured: Option<usize>,
    ) -> Fit {
        let members = if let Json::Object(members) = value { &members[..] } else { &[] };
        let avro = self.avro;

        let tag = members.iter().find(|(name, _)| name == BRANCH_MEMBER).and_then(|(_, tag)| tag.as_str());
        if let Some(index) = tag.and_then(|tag| avro.branch_named(branches, tag)) {
            if configured.is_some_and(|configured| configured != index) {
                return Err(Mismatch::new("is not the entry's `record`").in_field(BRANCH_MEMBER));
            }

            // The value is either in `VALUE_MEMBER` or, for a record, in the remaining members. In any other object, the tag
            // is treated as ordinary data.
            let rest = Vec::from_iter(members.iter().filter(|(name, _)| name != BRANCH_MEMBER).cloned());
            match (&rest[..], avro.shape(&branches[index])) {
                ([(name, value)], _) if name == VALUE_MEMBER => return self.branch(branches, index, value),
                (_, Some(Shape::Record(_))) => return self.branch(branches, index, &Json::Object(rest)),
                _ => {}
            }
        }

        if let Some(index) = configured {
            return self.branch(branches, index, value);
        }

        // Avro's own JSON wraps a value in its branch's name. That could also be a map with one entry.
        if let [(name, _)] = members
            && self.default_depth == 0
            && let Some(index) =
                avro.branch_named(branches, name).filter(|index| avro.shape(&branches[*index]).is_some())
            && let Some(map) = branches.iter().find(|branch| matches!(branch, Type::Map(_)))
        {
            return Err(self.report_ambiguity(map, &branches[index]));
        }

        // An object with one member is read as a wrapper only if it fits no branch as it is.
        let Err(mismatch) = self.unnamed_branch(branches, value) else { return Ok(()) };
        match members {
            [(name, wrapped)] if !self.is_ambiguous => {
                let index = avro.branch_named(branches, name).ok_or(mismatch)?;
                self.branch(branches, index, wrapped).map_err(|mismatch| mismatch.in_field(name))
            }
            _ => Err(mismatch),
        }
    }

    fn branch(&mut self, branches: &[Type], index: usize, value: &Json<'_>) -> Fit {
        put_zigzag(self.out, index as i64);
        self.write(&branches[index], value)
    }

    /// Tries each branch for a value that names none. Writes nothing if no branch fits.
    fn unnamed_branch(&mut self, branches: &[Type], value: &Json<'_>) -> Fit {
        let start = self.out.len();
        let mut chosen: Option<&Type> = None;
        let mut mismatches = Vec::new();

        // A string such as "NaN" becomes a float only if no other branch accepts it.
        let is_last_resort = |branch: &Type| value.as_str().is_some() && matches!(branch, Type::Float | Type::Double);
        let usual = branches.iter().enumerate().filter(|(_, branch)| !is_last_resort(branch));
        for (index, branch) in usual {
            if !self.may_fit(branch, value) || chosen.is_some_and(|chosen| self.takes_precedence(chosen, branch, value))
            {
                continue;
            }

            let end = self.out.len();
            match (self.branch(branches, index, value), chosen) {
                // Neither error shows that this branch is wrong, so no other may be chosen. `steps_left` limits the search,
                // which can take exponential time in nested unions.
                (Err(mismatch), _) if self.is_ambiguous || self.steps_left == 0 => return Err(mismatch),
                (Err(mismatch), _) => {
                    self.out.truncate(end);
                    mismatches.push(mismatch);
                }
                // Two branches fit, and the first has no precedence.
                (Ok(()), Some(first)) if *first != Type::Float || matches!(branch, Type::Time(_)) => {
                    return Err(self.report_ambiguity(first, branch));
                }
                // A wider number replaces a float that would round the value.
                (Ok(()), _) => {
                    self.out.drain(start..end);
                    chosen = Some(branch);
                }
            }
        }

        if chosen.is_some() {
            return Ok(());
        }
        if let Some(index) = branches.iter().position(|branch| is_last_resort(branch) && self.may_fit(branch, value)) {
            return self.branch(branches, index, value);
        }

        // If only one branch takes this kind of JSON value, its own error is the most precise.
        let kinds = Vec::from_iter(branches.iter().map(|branch| self.describe(branch)));
        Err(match <[Mismatch; 1]>::try_from(mismatches) {
            Ok([only]) => only,
            Err(mismatches) if mismatches.is_empty() => Mismatch::expected(&kinds.join(" or "), value),
            Err(_) => Mismatch::new("fits no branch of the union"),
        })
    }

    /// Whether `first`, which fits, is chosen without trying `later`. That is safe if `first` preserves the value exactly.
    fn takes_precedence(&self, first: &Type, later: &Type, value: &Json<'_>) -> bool {
        let is_enum = |kind| matches!(self.avro.shape(kind), Some(Shape::Enum(_)));

        match (first, value) {
            _ if self.default_depth > 0 => true, // the specification gives a default the first branch
            (Type::Float, Json::Number(text)) => text.parse::<f32>().map(f64::from) == text.parse(),
            (Type::Time(time), Json::String(text)) => {
                let round_trip = time.parse(text).ok().and_then(|number| time.format(number));
                round_trip.is_some_and(|same| same == *text)
            }
            (Type::Time(_), _) => false,
            (Type::String | Type::Uuid, _) | (_, Json::Number(_)) => true,
            _ => is_enum(first) && !is_enum(later),
        }
    }

    fn report_ambiguity(&mut self, first: &Type, second: &Type) -> Mismatch {
        self.is_ambiguous = true;

        let first = self.avro.name_of(first);
        let second = self.avro.name_of(second);
        Mismatch::new(format!(
            "fits both {first} and {second}, so it must name its branch, as in \
             {{\"{BRANCH_MEMBER}\": \"{second}\", \"{VALUE_MEMBER}\": VALUE}}"
        ))
    }
}
