//! Starts three nodes with each combination of address settings, on hosts and in containers behind NAT. Either the nodes
//! form a cluster that a client on another machine can use, or their messages lead to one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use cluster_tests::real::{Cost, wait_for};

use super::console::{Shell, TIMEOUT};

/// Each flag's values. `#` is the host's number, and an empty value omits the flag. The shell expands the braces.
const CHOICES: [(&str, &[&str]); 5] = [
    ("--seed", &["10.0.0.{1,2,3}:7400", "host{1,2,3}:7400", "10.0.0.1:7400"]),
    ("--secret-file", &["cluster.key", ""]),
    ("--listen", &["0.0.0.0:8080", ""]),
    ("--peer", &["", "127.0.0.1:7400", "0.0.0.0:7400", "10.0.0.#:7400"]),
    ("--advertise", &["", "127.0.0.1:7400", "10.0.0.#:7400"]),
];

/// The flags of each node, by its host's number.
type Settings = BTreeMap<u8, BTreeMap<String, String>>;

#[tokio::test]
#[ignore = "needs root"]
async fn settings_on_hosts_lead_to_a_cluster_as_root() {
    let _cpu = Cost::Core.reserve().await;
    let shell = Shell::without_servers().await;
    Site::prepare(shell, "host").await.try_all_combinations().await;
}

#[tokio::test]
#[ignore = "needs root and nftables"]
async fn settings_behind_nat_lead_to_a_cluster_as_root() {
    let _cpu = Cost::Core.reserve().await;
    let mut shell = Shell::without_servers().await;
    shell.run(&format!("set -e\n{}\nset +e", include_str!("containers.sh"))).await;
    Site::prepare(shell, "container").await.try_all_combinations().await;
}

struct Site {
    shell: Shell,
    /// Where the nodes run, without the number.
    place: &'static str,
}

impl Site {
    async fn prepare(mut shell: Shell, place: &'static str) -> Site {
        shell.run("printf '10.0.0.%s host%s\\n' 1 1 2 2 3 3 >names && mount --bind names /etc/hosts").await;
        shell.run(&format!("(umask 077; ringway secret | tee {place}{{1,2,3}}/cluster.key)")).await;
        shell.run("ringway mcp-demo --http 10.0.0.100:3001 &>server.log &").await;
        Site { shell, place }
    }

    async fn try_all_combinations(&mut self) {
        let mut proven = BTreeSet::new();
        for mut settings in combinations() {
            let mut path = Vec::new();
            while !proven.contains(&settings) {
                assert!(!path.contains(&settings), "the messages lead in a circle: {path:#?}");
                path.push(settings.clone());
                let Some(corrected) = self.try_settings(&settings).await else { break };
                settings = corrected;
            }
            proven.extend(path);
        }
    }

    /// Returns the settings that the nodes ask for, or `None` if the cluster works.
    async fn try_settings(&mut self, settings: &Settings) -> Option<Settings> {
        self.start_nodes(settings).await;
        let what = format!("{settings:?} form a cluster, or a message names a remedy");
        let corrected = wait_for(&what, TIMEOUT, async || {
            let corrected = self.follow_messages(settings).await;
            if corrected != *settings {
                return Ok(Some(corrected));
            }
            self.check_cluster().await.map(|()| None)
        })
        .await;

        // A refused node has already exited.
        self.shell.run("kill -9 $(cat */pid); wait \"${nodes[@]}\"; rm -rf */pid */log */state").await;
        corrected
    }

    async fn start_nodes(&mut self, settings: &Settings) {
        self.shell.run("nodes=()").await;
        for (number, flags) in settings {
            let place = format!("{}{number}", self.place);
            let flags = Vec::from_iter(flags.iter().map(|(flag, value)| format!("{flag}={value}"))).join(" ");
            let node = format!("ringway node {flags} --upstream http://10.0.0.100:3001/mcp");
            let start = format!("on {place} bash -c 'echo $$ >pid; exec {node}' &>{place}/log & nodes+=($!)");
            self.shell.run(&start).await;
        }
        // Each node prints its ready line or an error.
        self.shell.run("until [ $(grep -l ^ringway */log | wc -l) = 3 ]; do sleep 0.02; done").await;
    }

    async fn follow_messages(&mut self, settings: &Settings) -> Settings {
        let mut corrected = settings.clone();
        for own_number in settings.keys() {
            let log = self.shell.run(&format!("cat {}{own_number}/log", self.place)).await;
            for message in log.lines() {
                let mut number = *own_number;
                if let Some((_, rest)) = message.split_once("nothing listens at 10.0.0.") {
                    // This message is about another node, and is outdated if that node has started since.
                    number = rest[..1].parse().unwrap();
                    let error = self.shell.run(&format!("(: </dev/tcp/10.0.0.{number}/7400); true")).await;
                    if error.is_empty() {
                        continue;
                    }
                } else if let Some((_, rest)) = message.split_once("the node at 10.0.0.") {
                    number = rest[..1].parse().unwrap();
                }
                apply(message, number, corrected.get_mut(&number).unwrap());
            }
        }
        corrected
    }

    async fn check_cluster(&mut self) -> anyhow::Result<()> {
        let logs = self.shell.run("tail */log").await;
        for number in 1..=3 {
            let status = self.shell.run(&format!("on {}{number} ringway status; true", self.place)).await;
            ensure!(status.starts_with("No problems. 3 nodes are active"), "{status}\n{logs}");
            let count =
                self.shell.run(&format!("ringway call http://10.0.0.{number}:8080/mcp count; true")).await;
            ensure!(count.trim() == "1", "{count}\n{logs}");
        }
        Ok(())
    }
}

fn combinations() -> Vec<Settings> {
    let mut all = vec![Settings::from([1, 2, 3].map(|number| (number, BTreeMap::new())))];
    for (flag, values) in CHOICES {
        for shorter in std::mem::take(&mut all) {
            all.extend(values.iter().map(|value| with_flag(shorter.clone(), flag, value)));
        }
    }
    all
}

fn with_flag(mut settings: Settings, flag: &str, value: &str) -> Settings {
    if !value.is_empty() {
        for (number, flags) in &mut settings {
            flags.insert(flag.to_owned(), value.replace('#', &number.to_string()));
        }
    }
    settings
}

/// Does what a message says to the flags of the node on the host `number`.
fn apply(message: &str, number: u8, flags: &mut BTreeMap<String, String>) {
    if message.contains("set advertise to an address that others reach") {
        flags.insert("--advertise".to_owned(), format!("10.0.0.{number}:7400"));
    }
    for quoted in message.split('`').filter(|text| text.starts_with("--")) {
        if message.contains(&format!("remove `{quoted}`")) {
            flags.remove(quoted);
            continue;
        }
        for pair in Vec::from_iter(quoted.split(' ')).chunks(2) {
            flags.insert(pair[0].to_owned(), pair[1].to_owned());
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn status_names_nodes_that_clients_cannot_reach_as_root() {
    let mut site = Site::prepare(Shell::without_servers().await, "host").await;
    let mut settings = combinations().remove(0);
    settings.get_mut(&2).unwrap().remove("--listen");
    site.start_nodes(&settings).await;

    wait_for("status reports the unused port", TIMEOUT, async || {
        let status = site.shell.run("on host1 ringway status; echo code $?").await;
        ensure!(status.contains("1 problem. 3 nodes are active"), "{status}");
        ensure!(status.contains("port_local at host2") && status.contains("code 1"), "{status}");
        Ok(())
    })
    .await;

    // A local client shows that the address is meant.
    site.shell.run("on host2 ringway call http://127.0.0.1:8080/mcp count").await;
    wait_for("status names the flag, and succeeds", TIMEOUT, async || {
        let status = site.shell.run("on host1 ringway status; echo code $?").await;
        ensure!(status.contains("can't connect to host2: set `--listen 0.0.0.0:8080`"), "{status}");
        ensure!(status.contains("3 nodes are active") && status.contains("code 0"), "{status}");
        Ok(())
    })
    .await;
}
