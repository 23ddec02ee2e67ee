//! The values that the chart must refuse. Each case starts from one of its examples.

use super::{CHART, cluster};
use anyhow::{Result, ensure};
use serde_json::json;
use std::process::Command;

/// The example, an argument of `--set`, and a part of the expected error.
const VALUES: &[(&str, &str, &str)] = &[
    ("relay", "image.repository=", "image.repository is not set"),
    ("relay", "replica=3", "replica"),
    ("relay", "dashboard.tokn.value=x", "tokn"),
    ("relay", "secrets.DATABASE_URL.value=postgres://db", "DATABASE_URL"),
    ("relay", "secrets.OTHER.secretName=shop", "key"),
    ("receiver", "replicas=1", "no database is set"),
    ("relay", "migration.secrets.POSTBOX__SOURCE__URL.value=sqlite:shop.db", "names a SQLite file"),
    ("relay", "secrets.POSTBOX__SOURCE__URL.value=postgres://db", "would override migration.secrets"),
    ("relay", "secrets.POSTBOX__STREAM__MIAN__DEAD_WEBHOOK.value=x", "would add a stream"),
    ("relay", "extraEnv[0].name=POSTBOX__STREAM__MAIN__SINK", "would bypass"),
    ("relay", "extraEnv[0].name=POSTBOX__DASHBOARD__LISTEN", "would bypass"),
    ("relay", "extraEnv[0].name=DATABASE_URL", "set twice"),
    ("schedule", "dashboard.enabled=true", "the dashboard has no token"),
    ("relay", "dashboard.readToken.value=short", "at least 16"),
    ("relay", "extraVolumes[1].name=tmp,extraVolumes[1].emptyDir.medium=,extraVolumeMounts[0].name=tmp", "persistent"),
    ("relay", "extraVolumeMounts[0].mountPath=/var/lib/post", "not on a persistent volume"),
    ("relay", "migration.serviceAccount.name=shop-postbox", "cannot share the ServiceAccount"),
    ("relay", "schedule=@hourly", "serves no metrics"),
    ("receiver", "schedule=@hourly,secrets.DATABASE_URL.value=postgres://db", "runs no receiver"),
];

/// Texts of postbox.toml, each with a part of the expected error.
const CONFIGS: &[(&str, &str)] = &[
    ("", "has no [stream.NAME]"),
    ("[stream.main", "not valid TOML"),
    ("[stream.main]", "would print its events"),
    ("stream.main.sink = 'redis'\nstream.debug.sink = 'Stdout'", "stream debug would print its events"),
    ("stream.main.sink = 'redis'\n[dashboard]", "has a [dashboard] table"),
    ("stream.main.sink = 'redis'\nrelay.drain_timeout = '5m'", "must match the pod"),
    ("stream.main.sink = 'redis'\nsources.old.url = 'sqlite:old.db'", "names a SQLite file"),
    ("stream.main.sink = 'redis'\nstream.main.redis.password = 'x'", "secrets.POSTBOX__STREAM__MAIN__REDIS__PASSWORD"),
    ("stream.main.sink = 'redis'\nsources.old.url = 'postgres://me:x@db'", "secrets.POSTBOX__SOURCES__OLD__URL"),
];

pub(super) fn check(helm: impl Fn(&[&str]) -> Command) -> Result<()> {
    let values = VALUES.iter().map(|(example, value, error)| (*example, format!("--set={value}"), error));
    let configs =
        CONFIGS.iter().map(|(config, error)| ("relay", format!("--set-json=config={}", json!(config)), error));

    for (example, option, expected) in values.chain(configs) {
        let example = format!("--values={CHART}/ci/{example}-values.yaml");
        let mut render = helm(&["template", "shop", CHART, cluster::VERSION_MIN, &example, &option]);
        let output = render.output()?;

        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.status.success(), "the chart accepts {option}");
        ensure!(error.contains(expected), "expected `{expected}` for {option}, found: {error}");
    }
    Ok(())
}
