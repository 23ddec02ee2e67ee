//! `postbox events index`: lists, creates and drops the optional search indexes.

use crate::commands::output::{Format, print, print_json};
use crate::console;
use crate::failure::Failure;
use crate::service::{Service, parse_header_name};
use postbox_sources::admin::SearchIndex;
use serde_json::json;

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Action {
    List,
    Create,
    Drop,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// What to do
    #[arg(default_value = "list")]
    action: Action,
    /// The index for `--aggregate TYPE/ID`
    #[arg(long)]
    aggregate: bool,
    /// The index for `--header NAME=VALUE`
    #[arg(long = "header", value_name = "NAME", value_parser = parse_header_name)]
    headers: Vec<String>,
    /// The database, if the configuration has several
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    #[command(flatten)]
    format: Format,
}

pub(super) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    let database = service.settings.select_database(args.source.as_deref())?;
    let headers = args.headers.iter().cloned().map(SearchIndex::Header);
    let named = Vec::from_iter(args.aggregate.then_some(SearchIndex::Aggregate).into_iter().chain(headers));

    let needs_index = args.action != Action::List;
    let has_index = !named.is_empty();
    if has_index != needs_index {
        return Err(Failure::usage("`create` and `drop` need an index, and `list` takes none")
            .remedy("run, for example, `postbox events index create --aggregate --header correlation_id`"));
    }

    for index in &named {
        let should_exist = args.action == Action::Create;
        let verb = if should_exist { "building" } else { "dropping" };
        console::notice(&database.label(&format!("{verb} the index for {}", describe(index))));
        service.set_index(database, index, should_exist).await?;
    }

    let indexes = Vec::from_iter(service.indexes(database).await?.iter().map(describe));
    if args.format.json {
        return print_json(&json!(indexes));
    }
    if indexes.is_empty() {
        console::notice("the outbox has no search index");
    }
    print(&String::from_iter(indexes.iter().map(|index| format!("{index}\n"))))
}

fn describe(index: &SearchIndex) -> String {
    match index {
        SearchIndex::Header(name) => format!("header {name}"),
        _ => "aggregate".into(),
    }
}
