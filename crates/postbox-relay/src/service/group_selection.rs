//! Turns a request for a group of dead events into the ids of exactly that group's events.
//!
//! A group's title cannot select it, because a `*` in the title may be part of an error's text.

use super::dead_groups::DeadGroup;
use super::error::Error;
use super::sources::{Partial, Service};
use postbox_sources::acts::Selection;
use postbox_sources::admin::{ErrorMatch, Filter};
use uuid::Uuid;

const DEAD: &str = "dead";

impl Service {
    /// Narrows a search to a group if it names one, either by the group's `id`, or by giving its title as the error
    /// pattern. Any other search stays as it is.
    pub(crate) async fn narrow_to_group(
        &self,
        id: Option<&str>,
        selection: &mut Selection,
        filter: &mut Filter,
    ) -> Result<(), Error> {
        let includes_dead = selection.states.is_empty() || selection.states.iter().any(|state| state == DEAD);
        let may_name_group = includes_dead && selection.events.is_empty();

        let mut unfiltered = Filter::default();
        unfiltered.timeout = filter.timeout;

        let group = match (id, &filter.error) {
            (Some(id), None) if may_name_group => {
                // An empty list would select every event, so a group that is gone selects an id that no event has.
                selection.events = vec![Uuid::nil()];
                self.group_with_id(id, selection.stream.as_deref(), &unfiltered).await?
            }
            (Some(_), _) => {
                let problem = "a group has only dead events, and takes no filter by id or error";
                return Err(Error::invalid(problem, "remove the group, or those filters"));
            }
            (None, Some(ErrorMatch::Pattern(pattern))) if may_name_group && pattern.contains('*') => {
                self.group_with_title(pattern, selection.stream.clone(), &unfiltered).await?
            }
            (None, _) => None,
        };

        if let Some(group) = group {
            select(group, selection, filter);
        }
        Ok(())
    }

    async fn group_with_id(&self, id: &str, stream: Option<&str>, filter: &Filter) -> Result<Option<DeadGroup>, Error> {
        // The id comes from the groups of all streams. One stream alone could have more events, and so other groups.
        let Partial { value, mut errors } = self.dead_groups(None, filter).await?;
        let is_named = |group: &DeadGroup| group.id == id && stream.is_none_or(|stream| stream == group.stream);

        match value.groups.into_iter().find(is_named) {
            Some(group) => Ok(Some(group)),
            None => errors.pop().map_or(Ok(None), Err),
        }
    }

    /// The group whose title is `pattern`, if the pattern would not select just that group.
    async fn group_with_title(
        &self,
        pattern: &str,
        stream: Option<String>,
        filter: &Filter,
    ) -> Result<Option<DeadGroup>, Error> {
        let Partial { value, mut errors } = self.dead_groups(stream, filter).await?;
        if let Some(error) = errors.pop() {
            return Err(error);
        }

        let (mut titled, others): (Vec<DeadGroup>, Vec<DeadGroup>) =
            value.groups.into_iter().partition(|group| group.error == pattern);

        let as_pattern = ErrorMatch::Pattern(pattern.to_owned());
        let is_text = titled.iter().any(|group| group.newest_error.split('\n').next() == Some(pattern));
        let matches_others = others.iter().any(|group| as_pattern.matches(&group.newest_error));
        if !is_text && !matches_others {
            return Ok(None);
        }

        if titled.len() > 1 {
            let names = Vec::from_iter(titled.iter().map(|group| group.stream.as_str())).join(", ");
            let problem = format!("several groups of dead events have this error, in {names}");
            return Err(Error::invalid(problem, "add --consumer or --stream, or name the events by their ids"));
        }
        Ok(titled.pop())
    }
}

fn select(group: DeadGroup, selection: &mut Selection, filter: &mut Filter) {
    // An empty list would select every event.
    selection.events = if group.events.is_empty() { vec![Uuid::nil()] } else { group.events };
    selection.states = vec![DEAD.into()];
    selection.stream = Some(group.stream);

    // An id does not name a single row, because a replay of the event may be dead with another error.
    filter.error = Some(group.error).filter(|title| !title.is_empty()).map(ErrorMatch::Pattern);
}
