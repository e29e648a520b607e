//! A real Kubernetes API server on loopback, and Helm releases in it. No controller runs, so tests create the pods.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use cluster_tests::real::cpu::{Cost, Reservation};
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{Authority, places, ports, prepared, wait_for};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{chart, stdout_of};

const START_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) struct ApiServer {
    dir: PathBuf,
    _processes: [Process; 2],
    _cpu: Reservation,
}

/// The release `ringway` in a namespace of its own.
pub(super) struct Release<'a> {
    server: &'a ApiServer,
    namespace: String,
}

impl ApiServer {
    pub(super) async fn start() -> ApiServer {
        let cpu = Cost::Core.reserve().await;
        let authority = Authority::new();
        authority.renew();
        let dir = authority.dir.clone();
        let [store, peer, api] = [(); 3].map(|()| ports::free_address().unwrap());
        let token = "test-token";
        std::fs::write(dir.join("tokens.csv"), format!("{token},test,test,system:masters")).unwrap();
        let cluster =
            json!({ "server": format!("https://{api}"), "certificate-authority": authority.file() });
        let kubeconfig = json!({
            "current-context": "test",
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "test", "user": { "token": token } }],
        });
        std::fs::write(dir.join("kubeconfig"), kubeconfig.to_string()).unwrap();

        let spawn = async |name: &str, flags: String, address| {
            let mut command = Command::new(prepared::program(name).unwrap());
            command.args(flags.split_whitespace()).current_dir(&dir);
            Process::spawn(name, command, &dir, Ready::Listening(address), START_TIMEOUT).await.unwrap().0
        };
        let etcd_flags = format!(
            "--unsafe-no-fsync --listen-peer-urls=http://{peer} --listen-client-urls=http://{store}
             --advertise-client-urls=http://{store}"
        );
        let api_flags = format!(
            "--etcd-servers=http://{store} --bind-address={0} --advertise-address={0} --secure-port={1}
             --endpoint-reconciler-type=none --tls-cert-file=cert.pem --tls-private-key-file=key.pem
             --token-auth-file=tokens.csv --service-account-issuer=test --service-account-key-file=cert.pem
             --service-account-signing-key-file=key.pem --service-cluster-ip-range=10.0.0.0/24",
            api.ip(),
            api.port()
        );
        let processes =
            [spawn("etcd", etcd_flags, store).await, spawn("kube-apiserver", api_flags, api).await];

        let server = ApiServer { dir, _processes: processes, _cpu: cpu };
        wait_for("the API server is ready", START_TIMEOUT, async || {
            let output = server.command("kubectl get --raw /readyz").output().await?;
            anyhow::ensure!(output.status.success(), "{output:?}");
            Ok(())
        })
        .await;
        server
    }

    pub(super) async fn release(&self, namespace: &str) -> Release<'_> {
        let release = Release { server: self, namespace: namespace.to_owned() };
        release.run(&format!("kubectl create namespace {namespace}")).await;
        release.run("kubectl create serviceaccount default").await;
        release
    }

    /// Splits a command line at spaces. The command sees none of the user's clusters.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(prepared::program(words.next().unwrap()).unwrap());
        command.args(words).env_clear().env("HOME", &self.dir).env("KUBECONFIG", self.dir.join("kubeconfig"));
        command
    }
}

impl Release<'_> {
    pub(super) fn command(&self, line: &str) -> Command {
        self.server.command(&format!("{line} --namespace {}", self.namespace))
    }

    pub(super) async fn run(&self, line: &str) -> String {
        stdout_of(self.command(line).output().await.unwrap())
    }

    /// Runs a command whose last argument is a file with this content.
    pub(super) async fn run_with_file(&self, line: &str, content: impl ToString) -> String {
        let file = places::scratch_file("manifest", content.to_string()).unwrap();
        stdout_of(self.command(line).arg("--filename").arg(file).output().await.unwrap())
    }

    pub(super) async fn get(&self, object: &str) -> Value {
        serde_json::from_str(&self.run(&format!("kubectl get {object} --output json")).await).unwrap()
    }

    pub(super) async fn spec(&self) -> Value {
        self.get("statefulset/ringway").await["spec"].take()
    }

    /// Installs or upgrades, without the checks that need running pods.
    pub(super) async fn try_upgrade(&self, chart: &Path, flags: &str, values: &Value) -> Output {
        let file = places::scratch_file("values.json", values.to_string()).unwrap();
        let mut command = self.command(&format!("helm upgrade --install ringway {flags}"));
        command.args(["--set", "check.config=false,check.upstreams=false", "--disable-openapi-validation"]);
        command.arg(chart).arg("--values").arg(file).output().await.unwrap()
    }

    pub(super) async fn upgrade(&self, flags: &str, values: Value) {
        stdout_of(self.try_upgrade(&chart(), flags, &values).await);
    }

    /// Asserts that the chart refuses these changes while it is rendered, and so before anything is applied.
    pub(super) async fn assert_refused(&self, changes: Value, message: &str) {
        let output = self.try_upgrade(&chart(), "--reuse-values", &changes).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("execution error") && error.contains(message), "{changes}: {output:?}");
    }

    /// Asks the API server whether it would accept a pod from the template in `spec`.
    pub(super) async fn try_create_pod(&self, spec: &Value) -> Output {
        let file = places::scratch_file("pod.json", pod(spec, 99).to_string()).unwrap();
        self.command("kubectl create --dry-run=server").arg("--filename").arg(file).output().await.unwrap()
    }

    /// Creates the StatefulSet's pods, and reports them as ready.
    pub(super) async fn start_pods(&self) {
        let spec = self.spec().await;
        for ordinal in 0..spec["replicas"].as_u64().unwrap() {
            self.run_with_file("kubectl create", pod(&spec, ordinal)).await;
            self.set_ready(ordinal, "True").await;
        }
    }

    pub(super) async fn set_ready(&self, ordinal: u64, ready: &str) {
        let status = json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": ready }] });
        let patch = json!({ "status": status });
        self.run(&format!("kubectl patch pod ringway-{ordinal} --subresource status --patch {patch}")).await;
    }
}

fn pod(spec: &Value, ordinal: u64) -> Value {
    let mut pod = spec["template"].clone();
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["name"] = json!(format!("ringway-{ordinal}"));
    if spec["volumeClaimTemplates"].is_array() {
        let volume = json!({ "name": "state", "persistentVolumeClaim": { "claimName": "state" } });
        pod["spec"]["volumes"].as_array_mut().unwrap().push(volume);
    }
    pod
}
