//! Checks the chart in `deploy/helm`. Helm installs, upgrades and removes its examples on a real Kubernetes API server.
//! That server has no nodes, so this check runs each pod's container as an ordinary process, against real servers.
//!
//! `Pod::serve` starts a container and waits for its probes, `Pod::run` runs it to completion, and `Pod::check` runs
//! `postbox check` with its configuration. `Relay` wraps any background process, including Helm.

mod cluster;
mod pod;
mod refusals;

use super::deploy::text;
use super::trial::wait_for;
use crate::relay::Relay;
use crate::{dist, shell, tools};
use anyhow::{Context, Result, ensure};
use cluster::Cluster;
use pod::{Pod, Server};
use postbox_testkit::brokers::redis::{self, Redis};
use postbox_testkit::services::{PgVersion, Postgres};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

const CHART: &str = "deploy/helm";
/// The oldest version that the chart supports, and the current major version.
const HELMS: [&str; 2] = ["kubernetes-helm=3.17.1", "kubernetes-helm=4.2.0"];
/// The kinds of objects that are searched for leftovers, after a migration and after the uninstallation.
const KINDS: &str = "configmaps,secrets,serviceaccounts,services,deployments,jobs,cronjobs,poddisruptionbudgets";
const TOKEN: &str = "a-token-for-this-check";
/// Only a hung Helm takes this long.
const HELM_TIMEOUT: Duration = Duration::from_secs(120);

/// One version of Helm, with servers of its own.
struct Setup<'a> {
    binary: &'a Path,
    helm: &'a Path,
    cluster: Cluster,
    postgres: Postgres,
    redis: Redis,
}

pub(super) fn check(binary: &Path) -> Result<()> {
    let version = format!("appVersion: \"{}\"", env!("CARGO_PKG_VERSION"));
    ensure!(dist::read("deploy/helm/Chart.yaml")?.contains(&version), "deploy/helm/Chart.yaml must have {version}");

    for package in HELMS {
        let helm = &tools::from_conda(&tools::folder(package), package, "helm")?;
        let setup = Setup {
            binary,
            helm,
            cluster: Cluster::start()?,
            postgres: Postgres::start(PgVersion::installed())?,
            redis: Redis::start()?,
        };
        setup.check().with_context(|| format!("{CHART} with {package}"))?;
    }
    Ok(())
}

impl Setup<'_> {
    fn check(&self) -> Result<()> {
        refusals::check(|args| self.cluster.client(self.helm, args))?;

        self.postgres.execute("postgres", "CREATE ROLE shop_relay LOGIN")?;
        let secrets = json!({
            "owner-url": self.postgres.admin_url(),
            "relay-url": self.postgres.admin_url().replace("//postgres@", "//shop_relay@"),
            "redis-url": redis::url(self.redis.port),
            "dashboard-token": TOKEN,
        });
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop"}, "stringData": secrets});
        self.cluster.create(&secret.to_string(), &[])?;

        // The steps depend on their order: `relay` installs the release `shop`, and publishes the event for `receiver`.
        self.relay().context("relay-values.yaml")?;
        self.dashboard().context("the dashboard")?;
        self.monitoring().context("monitoring")?;
        self.receiver().context("receiver-values.yaml")?;
        self.selectors()?;
        self.schedule().context("schedule-values.yaml")?;
        self.upgrade().context("an upgrade")?;
        self.subchart().context("the values of a subchart")?;

        shell::output(self.cluster.client(self.helm, &["uninstall", "shop", "billing", "cron"]))?;
        let left = self.cluster.list(KINDS)?;
        let left = Vec::from_iter(left.iter().map(|object| &object["metadata"]["name"]));
        ensure!(left.is_empty(), "these objects outlived their release: {left:?}");
        Ok(())
    }

    /// Installs with existing Secrets and two database roles, and delivers an event.
    fn relay(&self) -> Result<()> {
        let migration = self.release("shop", "relay", &[])?;
        // This prints the grants for the application's role and for the relay's role.
        let grants = shell::output(migration.postbox(&["migrate", "--print", "--roles", "shop,shop_relay"]))?;
        self.postgres.execute("postgres", &grants)?;

        let pod = self.pod("deployment/shop-postbox-relay")?;
        ensure!(pod.environment["DATABASE_URL"].contains("//shop_relay@"), "the relay has the owner's URL");
        ensure!(pod.environment.values().all(|value| value != TOKEN), "the relay has the dashboard's token");

        let mut relays = [pod.serve()?, pod.serve()?];
        shell::output(migration.postbox(&["publish", "order", "42", "order.placed", "{}"]))?;
        wait_for("the event's delivery", &mut relays[0].process, || {
            let sql = "SELECT state FROM postbox.outbox, postbox.trace(event_id)";
            Ok(self.postgres.execute("postgres", sql)? == [[Some("published".to_owned())]])
        })?;

        pod.check()?;
        relays.into_iter().try_for_each(Server::stop)
    }

    fn dashboard(&self) -> Result<()> {
        let dashboard = self.pod("deployment/shop-postbox-dashboard")?.serve()?;
        let authorization = format!("Authorization: Bearer {TOKEN}");
        // The dashboard needs the token, and answers 421 (Misdirected Request) to a host that the chart has not allowed.
        for (headers, expected) in [
            (&["Host: postbox.example.com"][..], "401"),
            (&["Host: postbox.example.com", &authorization], "200"),
            (&["Host: shop-postbox-dashboard.default.svc:7677", &authorization], "200"),
            (&["Host: other.example.com", &authorization], "421"),
        ] {
            let status = pod::status(&dashboard.address, "/api/v1/events", headers)?;
            ensure!(status == expected, "expected status {expected} for {headers:?}, found {status}");
        }
        dashboard.stop()
    }

    fn monitoring(&self) -> Result<()> {
        // The API server parses the alerts file as a second object, so that both sets of rules can be compared as JSON.
        let header =
            "apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\nmetadata: { name: source }\nspec:\n  ";
        let source = header.to_owned() + &dist::read("deploy/alerts/postbox.yml")?.replace('\n', "\n  ");
        self.cluster.create(&source, &[])?;
        let rules = |name: &str| self.cluster.get(&format!("prometheusrule/{name}")).map(|mut all| all["spec"].take());
        ensure!(rules("shop-postbox-relay")? == rules("source")?, "the rules differ from deploy/alerts/postbox.yml");

        let monitor = &self.cluster.get("servicemonitor/shop-postbox-relay")?["spec"];
        let service = self.cluster.get("service/shop-postbox-relay")?;
        ensure!(selects(&monitor["selector"]["matchLabels"], &service), "the ServiceMonitor misses the Service");
        let endpoint = &monitor["endpoints"][0];
        ensure!(endpoint["port"] == service["spec"]["ports"][0]["name"], "the Service lacks the port of {endpoint}");

        let relay = self.pod("deployment/shop-postbox-relay")?.serve()?;
        ensure!(pod::status(&relay.address, text(&endpoint["path"])?, &[])? == "200", "no metrics at {endpoint}");
        relay.stop()
    }

    /// Installs a receiver, with secrets in the values. It must move the relay's event from Redis into the consumer's database.
    fn receiver(&self) -> Result<()> {
        self.postgres.execute("postgres", "CREATE DATABASE billing")?;
        let broker = redis::url(self.redis.port);
        let secrets = [
            format!("--set=secrets.DATABASE_URL.value={}", self.postgres.url("billing")),
            format!("--set=secrets.POSTBOX__RECEIVE__BILLING__REDIS__URL.value={broker}"),
        ];
        self.release("billing", "receiver", &[&secrets[0], &secrets[1]])?;

        let readable = self.cluster.list("configmaps,deployments")?;
        ensure!(!json!(readable).to_string().contains(&broker), "a secret is stored outside a Secret");

        let pod = self.pod("deployment/billing-postbox-receiver")?;
        let mut receivers = [pod.serve()?, pod.serve()?];
        wait_for("the event's arrival", &mut receivers[0].process, || {
            Ok(!self.postgres.execute("billing", "SELECT * FROM postbox.take('billing', 1)")?.is_empty())
        })?;

        pod.check()?;
        receivers.into_iter().try_for_each(Server::stop)
    }

    /// Each Service and disruption budget selects the pods of the Deployment with its name, and no others.
    fn selectors(&self) -> Result<()> {
        let deployments = self.cluster.list("deployments")?;
        for object in self.cluster.list("services,poddisruptionbudgets")? {
            let name = &object["metadata"]["name"];
            let selector = &object["spec"]["selector"];
            // A disruption budget nests its labels under `matchLabels`, and a Service does not.
            let selector = selector.get("matchLabels").unwrap_or(selector);
            let selected = deployments.iter().filter(|deployment| selects(selector, &deployment["spec"]["template"]));
            let selected = Vec::from_iter(selected.map(|deployment| &deployment["metadata"]["name"]));
            ensure!(selected == [name], "the {} {name} selects {selected:?}", object["kind"]);
        }
        Ok(())
    }

    /// A new configuration reaches the migration, and replaces the pods.
    fn upgrade(&self) -> Result<()> {
        let template =
            || self.cluster.get("deployment/shop-postbox-relay").map(|mut found| found["spec"]["template"].take());
        let before = template()?;

        let config = "[source]\nretention = '3d'\n[stream.main]\nsink = 'redis'\nredis.create_streams = true\n";
        let migration = self.release("shop", "relay", &["--set-json", &format!("config={}", json!(config))])?;

        let printed = shell::output(migration.postbox(&["config", "print"]))?;
        ensure!(printed.contains("\"3d\""), "the migration has the previous configuration:\n{printed}");
        ensure!(template()? != before, "a new configuration does not restart the relays");
        self.pod("deployment/shop-postbox-relay")?.check()
    }

    /// The chart accepts `enabled`, which only a parent chart's `condition` uses, and applies `commonLabels`. The migration
    /// also runs without the relay's password file, which does not exist.
    fn subchart(&self) -> Result<()> {
        let config = json!("source.password_file = '/missing'\nstream.main.sink = 'redis'");
        let values = "--set=enabled=true,commonLabels.team=shop";
        self.release("shop", "relay", &[values, "--set-json", &format!("config={config}")])?;

        let relay = self.cluster.get("deployment/shop-postbox-relay")?;
        let label = json!({ "team": "shop" });
        ensure!(selects(&label, &relay) && selects(&label, &relay["spec"]["template"]), "commonLabels is not applied");
        Ok(())
    }

    fn schedule(&self) -> Result<()> {
        self.start_helm("cron", "schedule", &[]).and_then(finish_helm)?;
        let job = &self.cluster.get("cronjob/cron-postbox-relay")?["spec"]["jobTemplate"];
        let pod = Pod::new(self.binary, &self.cluster, &job["spec"]["template"])?;
        pod.check()?;
        pod.run()
    }

    /// Installs or upgrades a release. Runs the migration while Helm waits for it, and returns its pod.
    fn release(&self, name: &str, example: &str, options: &[&str]) -> Result<Pod> {
        let mut helm = self.start_helm(name, example, options)?;
        wait_for("the migration's Job", &mut helm, || Ok(!self.cluster.list("jobs")?.is_empty()))?;

        let job = format!("job/{name}-postbox-migrate");
        let pod = self.pod(&job)?;
        pod.run()?;
        // No controller runs here to report the Job's success to Helm.
        self.cluster.complete(&job)?;
        finish_helm(helm)?;

        let is_hook = |object: &Value| object["metadata"]["labels"]["app.kubernetes.io/component"] == "migrate";
        ensure!(!self.cluster.list(KINDS)?.iter().any(is_hook), "an object of the migration was not deleted");
        Ok(pod)
    }

    /// Validates an example's objects, and then starts to install or upgrade them.
    fn start_helm(&self, name: &str, example: &str, options: &[&str]) -> Result<Relay> {
        let values = format!("--values={CHART}/ci/{example}-values.yaml");
        let helm = |verb: &[&str]| self.cluster.client(self.helm, &[verb, &[CHART, &values], options].concat());

        shell::output(helm(&["lint", "--strict", cluster::VERSION_MIN]))?;
        self.cluster
            .create(&shell::output(helm(&["template", "trial", cluster::VERSION_MIN]))?, &["--dry-run=server"])?;
        Relay::spawn(helm(&["upgrade", "--install", name]), self.cluster.file("helm.log"))
    }

    fn pod(&self, workload: &str) -> Result<Pod> {
        let template = &self.cluster.get(workload)?["spec"]["template"];
        Pod::new(self.binary, &self.cluster, template).with_context(|| format!("the pod of {workload}"))
    }
}

fn finish_helm(mut helm: Relay) -> Result<()> {
    ensure!(helm.ended(HELM_TIMEOUT)?.success(), "helm failed:\n{}", helm.log_tail());
    Ok(())
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    selector.as_object().is_some_and(|selector| selector.iter().all(|(name, value)| labels[name] == *value))
}
