//! Runs a pod's container as an ordinary process. Its variables and files come from the API server at that moment, as
//! on a node. Only the mount paths and the listening address are replaced.

use super::cluster::Cluster;
use crate::installation::deploy::{text, words};
use crate::installation::trial::wait_for;
use crate::relay::Relay;
use crate::{shell, world};
use anyhow::{Context, Result, ensure};
use postbox_testkit::services::free_port;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

pub(super) struct Pod {
    binary: PathBuf,
    container: Value,
    pub(super) environment: BTreeMap<String, String>,
    /// Has a folder for each volume.
    folder: TempDir,
}

/// A running container whose probes have succeeded.
pub(super) struct Server {
    pub(super) process: Relay,
    pub(super) address: String,
}

impl Pod {
    /// Fails if the API server would not admit the pod, or if its ServiceAccount, ConfigMap or a Secret is missing.
    pub(super) fn new(binary: &Path, cluster: &Cluster, template: &Value) -> Result<Pod> {
        let spec = &template["spec"];
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial"}, "spec": spec});
        cluster.create(&pod.to_string(), &["--dry-run=server"])?;

        let container = spec["containers"][0].clone();
        let folder = tempfile::tempdir()?;
        let mut mounts = Vec::new();
        for mount in items(&container["volumeMounts"]) {
            let local = folder.path().join(text(&mount["name"])?);
            fs::create_dir(&local)?;
            mounts.push((text(&mount["mountPath"])?, local.display().to_string()));
        }
        let localize = |text: &str| mounts.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to));

        for volume in items(&spec["volumes"]) {
            let Some(name) = volume["configMap"]["name"].as_str() else { continue };
            let files = cluster.get(&format!("configmap/{name}"))?;
            for (file, content) in files["data"].as_object().context("the ConfigMap is empty")? {
                fs::write(folder.path().join(text(&volume["name"])?).join(file), localize(text(content)?))?;
            }
        }

        let mut environment = BTreeMap::new();
        for variable in items(&container["env"]) {
            environment.insert(text(&variable["name"])?.to_owned(), localize(&value_of(variable, cluster)?));
        }
        Ok(Pod { binary: binary.into(), container, environment, folder })
    }

    /// A command in the container, as with `kubectl exec`.
    pub(super) fn postbox(&self, args: &[&str]) -> Command {
        let mut command = world::postbox(&self.binary, self.folder.path(), args);
        command.env_clear().envs(&self.environment);
        command
    }

    /// Runs `postbox check`. Its findings go to stderr, because stdout is reserved for JSON results.
    pub(super) fn check(&self) -> Result<()> {
        let mut command = self.postbox(&["check"]);
        command.stdout(std::io::stderr());
        shell::run(command)
    }

    /// Runs the container to completion.
    pub(super) fn run(&self) -> Result<()> {
        shell::output(self.postbox(&words(&self.container["args"])?)).map(drop)
    }

    /// Starts the container, and waits for its probes.
    pub(super) fn serve(&self) -> Result<Server> {
        // The variable is found by its value, which also checks that the chart makes postbox listen on the declared port.
        let port = &self.container["ports"][0];
        let listen = format!("0.0.0.0:{}", port["containerPort"]);
        let variable = self.environment.iter().find(|(_, value)| **value == listen);
        let (variable, _) = variable.with_context(|| format!("no variable makes postbox listen on {listen}"))?;

        let address = format!("127.0.0.1:{}", free_port()?);
        let mut command = self.postbox(&words(&self.container["args"])?);
        command.env(variable, &address);
        // The second argument is the log file, which is named after the address.
        let mut process = Relay::spawn(command, self.folder.path().join(&address))?;

        for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
            let request = &self.container[probe]["httpGet"];
            ensure!(request["port"] == port["name"], "{probe} must use the port {port}");
            let path = text(&request["path"])?;
            wait_for(probe, &mut process, || Ok(status(&address, path, &[]).is_ok_and(|status| status == "200")))?;
        }
        Ok(Server { process, address })
    }
}

impl Server {
    /// The process must exit cleanly on SIGTERM.
    pub(super) fn stop(self) -> Result<()> {
        self.process.stop()
    }
}

/// The status code of a GET request.
pub(super) fn status(address: &str, path: &str, headers: &[&str]) -> Result<String> {
    let options = ["--silent", "--noproxy", "*", "--max-time", "10", "-o", "/dev/null", "-w", "%{http_code}"];
    let mut curl = shell::command("curl", &options);
    curl.args(headers.iter().flat_map(|header| ["--header", header])).arg(format!("http://{address}{path}"));
    shell::output(curl)
}

fn value_of(variable: &Value, cluster: &Cluster) -> Result<String> {
    if variable["valueFrom"].is_null() {
        return Ok(variable["value"].as_str().unwrap_or_default().into()); // the server omits an empty value
    }

    let secret = &variable["valueFrom"]["secretKeyRef"];
    // The key is formatted as JSON, which supplies the quotes that the Go template needs.
    let output = format!("--output=go-template={{{{index .data {} | base64decode}}}}", secret["key"]);
    cluster.kubectl(&["get", "secret", text(&secret["name"])?, &output])
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
