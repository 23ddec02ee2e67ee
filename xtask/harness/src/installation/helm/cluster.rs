//! A Kubernetes API server with its etcd, on loopback. It validates, admits and stores objects, but nothing acts on them.

use crate::installation::trial::wait_for;
use crate::relay::Relay;
use crate::{shell, tools, world};
use anyhow::Result;
use postbox_testkit::services::free_port;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const ETCD: &str = "etcd=3.4.16";
const SERVER: &str = "kubernetes-server=1.34.3";
const CLIENT: &str = "kubernetes-client=1.34.3";
/// For the Helm commands that ask no server. It is the oldest version that the chart allows.
pub(super) const VERSION_MIN: &str = "--kube-version=1.27.0";
const TOKEN: &str = "admin-of-this-check";

pub(super) struct Cluster {
    /// The API server and etcd (a `Relay` wraps any child process). They stop before their folder is removed.
    servers: Vec<Relay>,
    kubectl: PathBuf,
    folder: TempDir,
}

impl Cluster {
    /// The namespace `default` enforces the restricted Pod Security Standard.
    pub(super) fn start() -> Result<Cluster> {
        let kubectl = tools::from_conda(&tools::folder(CLIENT), CLIENT, "kubectl")?;
        let mut cluster = Cluster { servers: Vec::new(), kubectl, folder: tempfile::tempdir()? };
        let etcd_url = cluster.start_etcd()?;
        cluster.start_api_server(&etcd_url)?;

        cluster.kubectl(&["label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted"])?;
        // The chart can create objects of these kinds, which a plain API server does not know.
        for kind in ["ServiceMonitor", "PrometheusRule"] {
            cluster.create(&definition(kind).to_string(), &[])?;
        }
        cluster.kubectl(&["wait", "--for=condition=Established", "customresourcedefinitions", "--all"])?;
        Ok(cluster)
    }

    fn start_etcd(&mut self) -> Result<String> {
        let url = format!("http://127.0.0.1:{}", free_port()?);
        let peers = format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()?);
        let options = ["--listen-client-urls", &url, "--advertise-client-urls", &url, &peers];
        self.servers.push(self.spawn(ETCD, "etcd", &options)?);
        Ok(url)
    }

    fn start_api_server(&mut self, etcd_url: &str) -> Result<()> {
        let port = free_port()?.to_string();
        shell::output(shell::command_in(self.folder.path(), "openssl", &["genrsa", "-out", "accounts.key", "2048"]))?;
        fs::write(self.file("tokens.csv"), format!("{TOKEN},admin,admin,system:masters\n"))?;

        // The server generates its self-signed `apiserver.crt` in `--cert-dir`, which is the folder of the kubeconfig.
        let server = json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "apiserver.crt"});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "check", "cluster": server}],
            "users": [{"name": "check", "user": {"token": TOKEN}}],
            "contexts": [{"name": "check", "context": {"cluster": "check", "user": "check"}}],
            "current-context": "check",
        });
        fs::write(self.file("kubeconfig"), config.to_string())?;

        let options = [
            &format!("--etcd-servers={etcd_url}"),
            &format!("--secure-port={port}"),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none", // the default refuses a loopback address
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-issuer=check",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        ];

        let mut server = self.spawn(SERVER, "kube-apiserver", &options)?;
        wait_for("the API server", &mut server, || {
            Ok(self.kubectl(&["get", "--raw=/readyz"]).is_ok() && self.get("namespace/default").is_ok())
        })?;
        // The servers are dropped in order, so the API server stops before its etcd.
        self.servers.insert(0, server);
        Ok(())
    }

    fn spawn(&self, package: &str, program: &str, options: &[&str]) -> Result<Relay> {
        let path = tools::from_conda(&tools::folder(package), package, program)?;
        // `world::postbox` can run any program. It makes the kernel kill that program when the harness exits.
        let mut command = world::postbox(&path, self.folder.path(), options);
        command.env_clear();
        Relay::spawn(command, self.file(&format!("{program}.log")))
    }

    /// A path in the cluster's temporary folder.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A command for kubectl or Helm. It has none of the developer's settings, so it cannot reach another cluster.
    pub(super) fn client(&self, program: &Path, args: &[&str]) -> Command {
        let mut command = shell::command_in(&shell::root(), program, args);
        command.env_clear().env("HOME", self.folder.path()).env("KUBECONFIG", self.file("kubeconfig"));
        command
    }

    pub(super) fn kubectl(&self, args: &[&str]) -> Result<String> {
        shell::output(self.client(&self.kubectl, args))
    }

    /// Creates the objects of a YAML or JSON text. An unknown field or a warning is an error.
    pub(super) fn create(&self, objects: &str, options: &[&str]) -> Result<()> {
        let file = self.file("objects.yaml");
        fs::write(&file, objects)?;
        let create = ["create", "--validate=strict", "--warnings-as-errors", "--filename", &file.to_string_lossy()];
        self.kubectl(&[&create, options].concat()).map(drop)
    }

    /// The object `KIND/NAME`.
    pub(super) fn get(&self, object: &str) -> Result<Value> {
        shell::json(self.client(&self.kubectl, &["get", object, "--output=json"]))
    }

    /// The chart's objects of these kinds.
    pub(super) fn list(&self, kinds: &str) -> Result<Vec<Value>> {
        let get = ["get", kinds, "--selector=app.kubernetes.io/name=postbox", "--output=json"];
        Ok(serde_json::from_value(shell::json(self.client(&self.kubectl, &get))?["items"].take())?)
    }

    /// Reports a Job's success, as its controller would.
    pub(super) fn complete(&self, job: &str) -> Result<()> {
        let time = &self.get(job)?["metadata"]["creationTimestamp"];
        let conditions = ["SuccessCriteriaMet", "Complete"].map(|name| json!({"type": name, "status": "True"}));
        let status = json!({"startTime": time, "completionTime": time, "succeeded": 1, "conditions": conditions});
        let patch = json!({ "status": status }).to_string();
        self.kubectl(&["patch", job, "--subresource=status", "--type=merge", "--patch", &patch]).map(drop)
    }
}

/// Stands in for a resource definition of the Prometheus Operator, and accepts any fields.
fn definition(kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.monitoring.coreos.com")},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}
