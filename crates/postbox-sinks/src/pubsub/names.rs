//! The names of topics and subscriptions, which are either ids in the configured project or full resource names.

/// The characters that an id may have besides letters and digits.
const ID_CHARS: &str = "-_.~+%";

/// The project of the names that are not full resource names.
#[derive(Clone, Debug)]
pub(super) struct Project(pub(super) String);

impl Project {
    pub(super) fn topic(&self, name: &str) -> Result<String, String> {
        self.resource("topic", name)
    }

    pub(super) fn subscription(&self, name: &str) -> Result<String, String> {
        self.resource("subscription", name)
    }

    fn resource(&self, kind: &str, name: &str) -> Result<String, String> {
        let full = name.strip_prefix("projects/").and_then(|rest| rest.split_once(&format!("/{kind}s/")));
        let (project, id) = full.unwrap_or((&self.0, name));

        let is_id = (3..=255).contains(&id.len())
            && id.starts_with(|first: char| first.is_ascii_alphabetic())
            && !id.starts_with("goog")
            && id.chars().all(is_id_char);
        if !is_id || !is_project(project) {
            return Err(format!(
                "{name:?} is not a Pub/Sub {kind}: write ID or projects/PROJECT/{kind}s/ID, where ID has 3 to 255 letters, \
                 digits or {ID_CHARS}, and starts with a letter but not with goog"
            ));
        }

        Ok(format!("projects/{project}/{kind}s/{id}"))
    }
}

/// Whether the text can be a project's id or number. Old ids start with a domain, as in `example.com:shop`.
pub(super) fn is_project(name: &str) -> bool {
    (1..=100).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
}

fn is_id_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || ID_CHARS.contains(c)
}

/// Checks the text between the placeholders of a topic template. It may be part of a full resource name, so `/` and the
/// `:` of a project's id are allowed too.
pub(super) fn validate_text(text: &str) -> Result<(), String> {
    match text.chars().find(|c| !is_id_char(*c) && !"/:".contains(*c)) {
        Some(illegal) => Err(format!("a Pub/Sub topic cannot contain {illegal:?}, as {text:?} does")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_is_an_id_or_a_full_name() {
        let project = super::Project("shop".into());
        assert_eq!(project.topic("orders.v1").unwrap(), "projects/shop/topics/orders.v1");
        assert_eq!(project.topic("projects/other/topics/orders").unwrap(), "projects/other/topics/orders");

        for name in ["ab", "1st", "google", "a b c", "projects/other/subscriptions/orders", "projects//topics/orders"] {
            assert!(project.topic(name).is_err(), "{name}");
        }
    }
}
