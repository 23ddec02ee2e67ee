//! One line of `postbox check`, and its form in the JSON output.

use postbox_engine::Level;
use serde::ser::{Serialize, SerializeStruct, Serializer};

/// The result of one check of `postbox check`.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// How serious the result is.
    pub level: Level,
    /// What was checked, from the widest subject to the narrowest, such as "stream main" and "sink kafka".
    pub subjects: Vec<String>,
    /// The result of the check, such as "schema postbox: version 1".
    pub what: String,
    /// The command or statement that fixes the problem.
    pub remedy: Option<String>,
}

impl Finding {
    /// A finding without a subject or a remedy.
    pub fn new(level: Level, what: String) -> Finding {
        Finding { level, subjects: Vec::new(), what, remedy: None }
    }

    /// A check that passed, or a note.
    pub fn passed(what: String) -> Finding {
        Finding::new(Level::Passed, what)
    }

    /// Something that needs attention, but does not fail the check.
    pub fn warning(what: String) -> Finding {
        Finding::new(Level::Warning, what)
    }

    /// A problem that fails the check.
    pub fn failed(what: String) -> Finding {
        Finding::new(Level::Failed, what)
    }

    /// Sets the command or statement that fixes the problem.
    pub fn with_remedy(self, remedy: String) -> Finding {
        Finding { remedy: Some(remedy), ..self }
    }

    /// Puts a subject, such as "stream main", before those that the finding already has.
    pub fn about(mut self, subject: String) -> Finding {
        self.subjects.insert(0, subject);
        self
    }

    /// Whether the finding lets the check succeed. A warning does.
    pub fn is_ok(&self) -> bool {
        self.level != Level::Failed
    }

    /// The subjects and the result, such as "stream main: sink kafka: connected".
    pub fn text(&self) -> String {
        self.text_with("")
    }

    fn text_with(&self, label: &str) -> String {
        let subjects = String::from_iter(self.subjects.iter().flat_map(|subject| [subject.as_str(), ": "]));

        format!("{subjects}{label}{}", self.what)
    }
}

/// Scripts read the level from `ok`, and from the label `warning: ` that follows the subjects in `what`.
impl Serialize for Finding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let label = if self.level == Level::Warning { "warning: " } else { "" };

        let mut object = serializer.serialize_struct("Finding", 3)?;
        object.serialize_field("ok", &self.is_ok())?;
        object.serialize_field("what", &self.text_with(label))?;
        object.serialize_field("remedy", &self.remedy)?;
        object.end()
    }
}
