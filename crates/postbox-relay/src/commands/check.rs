//! `postbox check`: connects to everything that the relay needs and says what is missing and what mends it.

use super::status::refusal;
use super::{print, print_json};
use crate::cli::OutputArgs;
use crate::config::{Config, SinkName, StreamSection};
use crate::database::{self, Database};
use crate::failure::{Code, Failure};
use crate::run::{Runner, destination};
use crate::screen::log_filter;
use crate::{escape, schemas};
use postbox_engine::Sink;
use postbox_sources::admin::{Finding, StreamStatus};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;

pub(crate) async fn run(config: &Config, output: OutputArgs) -> Result<(), Failure> {
    let mut findings = Vec::new();
    let mut misconfigured = false;
    let mut add = |found: Result<Vec<Finding>, Failure>| match found {
        Ok(found) => findings.extend(found),
        Err(Failure { code, what, remedy }) => {
            misconfigured |= code == Code::Usage;
            findings.push(bad(what, remedy));
        }
    };
    add(log_filter().map(|_| Vec::new())); // the relay would not start with a wrong one
    add(schemas::read(config).map(|_| Vec::new()));
    for database in database::all(config) {
        let mut found = check_source(config, database).await.map_err(|failure| database.failed(failure));
        found.iter_mut().flatten().for_each(|finding| finding.what = database.says(&finding.what));
        add(found);
    }
    for (name, stream) in &config.stream {
        add(unused_sink_table(name, stream));
        add(check_sink(name, stream).await);
    }
    if findings.iter().all(|finding| finding.ok)
        && let Err(Failure { code, what, remedy }) = Runner::new(config)
    {
        misconfigured |= code == Code::Usage; // parts that are well each, and do not fit together
        findings.push(bad(what, remedy));
    }
    if output.json {
        print_json(&json!(findings))?;
    } else {
        print(&findings.iter().map(line).collect::<String>())?;
    }
    let what = match findings.iter().filter(|finding| !finding.ok).count() {
        0 => return Ok(()),
        1 => "check: one thing must be mended".to_owned(),
        n => format!("check: {n} things must be mended"),
    };
    Err(if misconfigured { Failure::usage(what) } else { Failure::unwell(what) })
}

async fn check_source(config: &Config, database: Database<'_>) -> Result<Vec<Finding>, Failure> {
    let admin = database.admin()?;
    let mut findings = admin.check().await;
    findings.extend(database.section.archive.as_deref().map(archive));
    if findings.iter().all(|finding| finding.ok) {
        let status = admin.status().await?;
        let streams: BTreeSet<&str> = status.iter().map(|shard| &*shard.stream).collect();
        findings.extend(streams.into_iter().filter_map(|stream| {
            let shards: Vec<_> = status.iter().filter(|shard| shard.stream == stream).collect();
            refusal(config, database, shards[0], shards.len()).map(|why| bad(format!("stream {stream}: {why}"), None))
        }));
        findings.extend(forgotten(config, database, &status).into_iter().map(|stream| {
            let what = format!(
                "stream {stream}: nobody serves it here, the configuration does not have it, and events are kept for it"
            );
            let remedy = format!("start the relay whose configuration has it; or, if it was renamed or removed for good: postbox retire {stream}");
            bad(what, Some(remedy))
        }));
    }
    Ok(findings)
}

/// Retention stands still where its events cannot be archived, which shows when the first are due.
fn archive(folder: &Path) -> Finding {
    let (what, probe) =
        (format!("archive {}", folder.display()), folder.join(format!(".check-{}", std::process::id())));
    // A full disk takes an empty file.
    match std::fs::write(&probe, [0; 1 << 16]).and(std::fs::remove_file(&probe)) {
        Ok(_) => Finding { ok: true, what: format!("{what}: can be written"), remedy: None },
        Err(error) => bad(
            format!("{what}: {error}"),
            Some("make the folder, mount its disk, or free some space; see source.archive".into()),
        ),
    }
}

/// Streams that were renamed or removed: each has progress, no relay, and no place in the configuration.
fn forgotten(config: &Config, database: Database<'_>, status: &[StreamStatus]) -> Vec<String> {
    let served = |name: &String| status.iter().any(|shard| shard.stream == *name && shard.owner.is_some());
    let names: BTreeSet<String> = status.iter().map(|shard| shard.stream.clone()).collect();
    names.into_iter().filter(|name| !database.serves(config, name) && !served(name)).collect()
}

/// An unused table fails the check if events would be printed instead. Beside a real sink it is only a warning.
fn unused_sink_table(name: &str, stream: &StreamSection) -> Result<Vec<Finding>, Failure> {
    match stream.unused_sink_table(name) {
        None => Ok(Vec::new()),
        Some(unused) if stream.sink == SinkName::Stdout => Err(unused.into()),
        Some(unused) => Ok(vec![Finding { ok: true, what: format!("warning: {unused}"), remedy: Some(unused.remedy) }]),
    }
}

async fn check_sink(name: &str, stream: &StreamSection) -> Result<Vec<Finding>, Failure> {
    let what = format!("stream {name}: sink {}", stream.sink.as_str());
    let (sink, route) = destination(name, stream)?;
    let warning = |warning| Finding { ok: true, what: format!("{what}: warning: {warning}"), remedy: None };
    let mut findings = Vec::from_iter(sink.warning().map(warning));
    match sink.check().await {
        Err(error) => {
            findings.push(bad(format!("{what}: {error}"), None));
            if stream.sink != SinkName::Webhook {
                return Ok(findings); // topics are asked of the same brokers, other receivers are servers of their own
            }
        }
        // A webhook without an address has nothing to connect to.
        Ok(()) if stream.sink == SinkName::Webhook && sink.warning().is_some() => {}
        Ok(()) => findings.push(Finding { ok: true, what: format!("{what}: connected"), remedy: None }),
    }
    let topics: Vec<_> = route.fixed_topics().chain(stream.dead_topic.as_deref()).collect();
    match sink.check_destinations(&topics).await {
        Ok(wrong) => findings.extend(wrong.into_iter().map(|wrong| bad(format!("{what}: {wrong}"), None))),
        Err(error) => findings.push(bad(format!("{what}: {error}"), None)),
    }
    if stream.sink == SinkName::Kafka && route.has_templates() {
        let what = format!("{what}: topics with {{..}} depend on the event, and are looked up when one comes");
        findings.push(Finding { ok: true, what, remedy: None });
    }
    Ok(findings)
}

fn bad(what: String, remedy: Option<String>) -> Finding {
    Finding { ok: false, what, remedy }
}

fn line(finding: &Finding) -> String {
    let mark = if finding.ok { "ok  " } else { "MEND" };
    let what = escape::line(&finding.what);
    match &finding.remedy {
        Some(remedy) => format!("{mark}  {what}\n      mend: {}\n", escape::line(remedy)),
        None => format!("{mark}  {what}\n"),
    }
}
