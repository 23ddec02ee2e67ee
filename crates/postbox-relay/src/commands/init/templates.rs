//! The templates from which `postbox init` generates a project, and their renderer. They are compiled into the binary.

use super::choices::{Database, Language};
use super::quote;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::Serde;
use minijinja::{AutoEscape, Environment, Error, UndefinedBehavior, Value};

/// Embeds `templates/FOLDER/NAME.j2` for each name.
macro_rules! embed {
    ($($folder:literal: [$($name:literal),*],)*) => {
        &[$($((
            concat!($folder, $name, ".j2"),
            include_str!(concat!("../../../templates/", $folder, $name, ".j2")),
        ),)*)*]
    };
}

/// In a language's folder, `worker` and `webhook` are the two forms of the consumer.
const TEMPLATES: &[(&str, &str)] = embed! {
    "": ["README.md", "DESIGN.md", "RUNBOOK.md", "alerts.yml", "postbox.toml", "routes", "gitignore"],
    "": ["schema.sql", "service.sql", "destination.sql"],
    "sources/": ["dynamodb", "event_store", "log", "table", "wal"],
    "sinks/": ["amqp", "eventbridge", "kafka", "nats", "postgres", "pubsub", "queue"],
    "sinks/": ["rabbitmq", "redis", "sns", "sqs", "stdout", "webhook"],
    "go/": ["readme", "worker", "webhook", "test", "service.go", "events.go", "go.mod"],
    "java/": ["readme", "worker", "webhook", "test", "Service.java", "Events.java", "application.properties", "pom.xml"],
    "python/": ["readme", "worker", "webhook", "test", "service.py", "events.py", "database.py"],
    "python/": ["pyproject.toml", "requirements.txt", "requirements-dev.txt"],
    "rust/": ["readme", "worker", "webhook", "test", "main.rs", "events.rs", "Cargo.toml"],
    "typescript/": ["readme", "worker", "webhook", "test", "main.ts", "service.ts", "events.ts", "database.ts"],
    "typescript/": ["package.json", "tsconfig.json", "eslint.config.js"],
};

pub(super) struct Renderer(Environment<'static>);

impl Renderer {
    /// Each field of the object `variables` is visible in every template and macro.
    pub(super) fn new(
        variables: &serde_json::Value,
        language: Language,
        database: Database,
    ) -> Result<Renderer, Error> {
        let mut environment = Environment::new();
        // A line with only a block tag, such as `{% if %}`, leaves nothing in the output.
        let syntax =
            SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true).build()?;
        environment.set_syntax(syntax);
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None); // one file can mix languages, so filters quote

        // Each filter quotes a value for one syntax. `literal` makes a string in the project's language, `code` a Markdown
        // code span, and `prose` Markdown text.
        environment.add_filter("literal", move |text: &str| quote::literal(text, language));
        environment.add_filter("sql", move |text: &str| quote::sql(text, database));
        environment.add_filter("code", quote::code);
        environment.add_filter("json", quote::json);
        environment.add_filter("prose", quote::prose);
        environment.add_filter("shell", quote::shell);
        environment.add_filter("toml", quote::toml);

        for (name, value) in variables.as_object().into_iter().flatten() {
            environment.add_global(name.clone(), Value::from(Serde(value)));
        }
        for (name, text) in TEMPLATES {
            environment.add_template(name, text)?;
        }
        Ok(Renderer(environment))
    }

    pub(super) fn render(&self, name: &str) -> Result<String, Error> {
        let mut text = self.0.get_template(name)?.render(())?;

        // Omitted sections leave runs of blank lines behind. Source code keeps its runs, because Python separates
        // definitions by two blank lines.
        let is_document = name.ends_with(".md.j2") || name.ends_with(".toml.j2");
        while is_document && text.contains("\n\n\n") {
            text = text.replace("\n\n\n", "\n\n");
        }
        Ok(format!("{}\n", text.trim_end()))
    }
}
