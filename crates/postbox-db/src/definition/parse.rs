//! Finds the objects that postbox's SQL creates. Keywords are in upper case there.

use super::lexer::{SCHEMA, Token, span, statement_tokens};
use super::object::{Kind, Object, Statement};
use super::product::Product;

type Tokens<'a> = &'a [Token<'static>];

/// The words that begin a constraint, and so end a column's default.
const CONSTRAINTS: [&str; 5] = ["CHECK", "CONSTRAINT", "NOT", "PRIMARY", "UNIQUE"];

pub(super) struct Parser {
    product: Product,
    objects: Vec<Object>,
    /// The file that is being read.
    script: &'static str,
    /// The number of statements before the present one, in all files.
    position: usize,
}

impl Parser {
    pub(super) fn new(product: Product) -> Parser {
        Parser { product, objects: Vec::new(), script: "", position: 0 }
    }

    /// In the current schema, a `DO` block completes the object before it.
    pub(super) fn read_current(&mut self, script: &'static str) {
        self.read(script, |_| true);
    }

    /// In a migration, a `DO` block completes the last table before it that is not a partition.
    pub(super) fn read_migration(&mut self, script: &'static str) {
        self.read(script, |object| object.kind == Kind::Table && object.table.is_empty());
    }

    pub(super) fn finish(self) -> Vec<Object> {
        self.objects
    }

    fn read(&mut self, script: &'static str, owns_blocks: fn(&Object) -> bool) {
        self.script = script;

        // These are indices into `objects`.
        let mut latest = None;
        let mut block_owner = None;
        let mut follows_drop = false;
        // The kinds and names that are dropped, and not created again.
        let mut dropped = Vec::new();

        for tokens in statement_tokens(script, self.product) {
            let text = span(script, &tokens);
            let verb = tokens[0].text;

            match (verb, filled_table(text)) {
                ("CREATE", _) => {
                    latest = self.create(&tokens, follows_drop);
                    block_owner = latest.filter(|index| owns_blocks(&self.objects[*index])).or(block_owner);
                    dropped.retain(|name| Some(*name) != latest.map(|index| self.objects[index].kind_and_name()));
                }
                ("DROP", _) => dropped.extend(dropped_by(&tokens)),
                ("ALTER", _) => self.alter_table(&tokens),
                ("COMMENT", _) => self.comment_on_table(&tokens),
                // A migration's copy of existing rows may leave its table empty.
                ("INSERT", Some(table)) if reads_other_table(text, table) => {}
                ("INSERT" | "DO", Some(table)) => self.add_to_table(table, Kind::Rows, "", text.into()),
                ("DO", None) => self.complete(block_owner, text),
                ("GRANT", _) => self.complete(latest, text),
                _ => {}
            }

            follows_drop = verb == "DROP";
            self.position += 1;
        }

        self.objects.retain(|object| !dropped.contains(&object.kind_and_name()));
    }

    /// Returns the index of the object, unless it is of an unknown kind.
    fn create(&mut self, tokens: Tokens<'_>, follows_drop: bool) -> Option<usize> {
        let (first, rest) =
            skip(tokens, &["CREATE", "OR", "REPLACE", "UNIQUE", "CONSTRAINT", "SQL", "SECURITY", "INVOKER"])
                .split_first()?;
        let kind = kind_of(first.text)?;
        let (name, rest) = split_name(rest)?;

        let table = match kind {
            Kind::Index | Kind::Trigger => split_name(&rest[find(rest, "ON")? + 1..])?.0,
            Kind::Table if rest.first()?.text == "PARTITION" => split_name(rest.get(2..)?)?.0,
            _ => "",
        };
        let elements = find(rest, "(").map(|open| split_list(&rest[open + 1..])).unwrap_or_default();

        let parameters = if matches!(kind, Kind::Function | Kind::Procedure) { &elements[..] } else { &[] };

        let index = self.define(Object {
            kind,
            name,
            table,
            own_parameters: elements.iter().filter(|element| find(element, SCHEMA).is_some()).count(),
            parameters: parameters.iter().map(|parameter| self.without_default(parameter)).collect(),
            is_replacement: follows_drop || tokens[1].text == "OR",
            statements: vec![self.statement(span(self.script, tokens).into())],
        });

        if kind == Kind::Table {
            elements.iter().for_each(|element| self.add_element(name, element));

            if let Some(bound) = find(rest, "FOR") {
                let bound = span(self.script, &rest[bound..]);
                let attach = format!("ALTER TABLE {SCHEMA}.{table} ATTACH PARTITION {SCHEMA}.{name} {bound}");
                self.add_to_table(name, Kind::Attachment, "", attach);
            }
        }
        Some(index)
    }

    fn index_of_table(&self, name: &str) -> Option<usize> {
        self.objects.iter().position(|object| object.kind == Kind::Table && object.name == name)
    }

    fn comment_on_table(&mut self, tokens: Tokens<'_>) {
        let Some((table, _)) = split_name(skip(tokens, &["COMMENT", "ON", "TABLE"])) else { return };
        self.complete(self.index_of_table(table), span(self.script, tokens));
    }

    fn alter_table(&mut self, tokens: Tokens<'_>) {
        let Some((table, actions)) = split_name(skip(tokens, &["ALTER", "TABLE"])) else { return };
        self.complete(self.index_of_table(table), span(self.script, tokens));

        for action in split_list(actions) {
            let element = skip(action, &["ADD", "ALTER", "COLUMN", "IF", "NOT", "EXISTS"]);
            match action.first().map(|token| token.text) {
                Some("ADD") => self.add_element(table, element),
                Some("ALTER") => self.add_default(table, element),
                _ => {}
            }
        }
    }

    /// Reads the definition of a column or a key. Other constraints are not tracked.
    fn add_element(&mut self, table: &'static str, element: Tokens<'_>) {
        let [first, rest @ ..] = skip(element, &["UNIQUE"]) else { return };
        let definition = span(self.script, element);
        let add = format!("ALTER TABLE {SCHEMA}.{table} ADD");

        match first.text {
            "PRIMARY" => self.add_to_table(table, Kind::PrimaryKey, "", format!("{add} {definition}")),
            "CONSTRAINT" if rest.get(1).is_some_and(|token| token.text == "PRIMARY") => {
                self.add_to_table(table, Kind::PrimaryKey, "", format!("{add} {definition}"));
            }
            "KEY" => {
                // A key without a name gets that of its first column.
                let name = skip(rest, &["("]).first().map_or("", |token| token.text);
                self.add_to_table(table, Kind::Key, name, format!("{add} {definition}"));
            }
            column if column.starts_with(char::is_lowercase) => {
                self.add_to_table(table, Kind::Column, column, format!("{add} COLUMN {definition}"));
                self.add_default(table, element);

                if find(element, "PRIMARY").is_some() {
                    self.add_to_table(table, Kind::PrimaryKey, "", format!("{add} PRIMARY KEY ({column})"));
                }
            }
            _ => {}
        }
    }

    /// `element` begins with the column's name.
    fn add_default(&mut self, table: &'static str, element: Tokens<'_>) {
        let Some(keyword) = find(element, "DEFAULT") else { return };
        let rest = &element[keyword + 1..];
        let end = rest.iter().position(|token| CONSTRAINTS.contains(&token.text)).unwrap_or(rest.len());

        let column = element[0].text;
        let value = span(self.script, &rest[..end]);
        let set_default = format!("ALTER TABLE {SCHEMA}.{table} ALTER COLUMN {column} SET DEFAULT {value}");
        self.add_to_table(table, Kind::Default, column, set_default);
    }

    fn add_to_table(&mut self, table: &'static str, kind: Kind, name: &'static str, template: String) {
        let statements = vec![self.statement(template)];
        let parameters = Vec::new();
        self.define(Object { kind, name, table, own_parameters: 0, parameters, is_replacement: false, statements });
    }

    fn without_default(&self, parameter: Tokens<'_>) -> &'static str {
        let end = find(parameter, "DEFAULT").unwrap_or(parameter.len());
        span(self.script, &parameter[..end])
    }

    /// Adds an object, or gives an earlier one its new definition. Returns its index.
    fn define(&mut self, mut object: Object) -> usize {
        let is_same = |earlier: &Object| earlier.name == object.name && earlier.key() == object.key();
        let Some(index) = self.objects.iter().position(is_same) else {
            self.objects.push(object);
            return self.objects.len() - 1;
        };

        // It keeps its position, because the objects after it may need it.
        self.objects[index].statements[0].template = object.statements.remove(0).template;
        index
    }

    fn complete(&mut self, index: Option<usize>, template: &str) {
        let statement = self.statement(template.into());
        if let Some(index) = index {
            self.objects[index].statements.push(statement);
        }
    }

    fn statement(&self, template: String) -> Statement {
        Statement { position: self.position, template }
    }
}

fn kind_of(keyword: &str) -> Option<Kind> {
    Some(match keyword {
        "TABLE" => Kind::Table,
        "VIEW" => Kind::View,
        "SEQUENCE" => Kind::Sequence,
        "DOMAIN" => Kind::Domain,
        "FUNCTION" => Kind::Function,
        "PROCEDURE" => Kind::Procedure,
        "INDEX" => Kind::Index,
        "TRIGGER" => Kind::Trigger,
        "EVENT" => Kind::Event,
        _ => return None,
    })
}

fn dropped_by(tokens: Tokens<'_>) -> Option<(Kind, &'static str)> {
    let (kind, rest) = skip(tokens, &["DROP"]).split_first()?;
    Some((kind_of(kind.text)?, split_name(rest)?.0))
}

/// The table into which a statement or a block inserts.
fn filled_table(text: &str) -> Option<&str> {
    text.split_once("INSERT INTO {schema}.")?.1.split_whitespace().next()
}

fn reads_other_table(text: &str, table: &str) -> bool {
    text.split("FROM {schema}.").skip(1).any(|rest| !rest.starts_with(table))
}

fn find(tokens: Tokens<'_>, word: &str) -> Option<usize> {
    tokens.iter().position(|token| token.text == word)
}

/// Drops any of `words` from the start.
fn skip<'a>(tokens: Tokens<'a>, words: &[&str]) -> Tokens<'a> {
    let count = tokens.iter().take_while(|token| words.contains(&token.text)).count();
    &tokens[count..]
}

/// The name at the start, without its schema or SQLite's table prefix, and the tokens after it.
fn split_name(tokens: Tokens<'_>) -> Option<(&'static str, Tokens<'_>)> {
    let (name, rest) = skip(tokens, &["IF", "NOT", "EXISTS", SCHEMA, "."]).split_first()?;
    Some((name.text.trim_start_matches("\"postbox_").trim_matches('"'), rest))
}

/// Splits at the commas outside parentheses. An unmatched `)` ends the list.
fn split_list(tokens: Tokens<'_>) -> Vec<Tokens<'_>> {
    let mut items = Vec::new();
    let mut start = 0;
    let mut end = tokens.len();
    let mut depth = 0;

    for (index, token) in tokens.iter().enumerate() {
        match (token.text, depth) {
            (",", 0) => {
                items.push(&tokens[start..index]);
                start = index + 1;
            }
            (")", 0) => {
                end = index;
                break;
            }
            ("(", _) => depth += 1,
            (")", _) => depth -= 1,
            _ => {}
        }
    }

    items.push(&tokens[start..end]);
    items
}
