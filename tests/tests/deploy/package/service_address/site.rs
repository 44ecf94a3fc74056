//! Three nodes that are set up as the guide says, and the trials that every balancer must pass.

use std::{
    collections::BTreeSet, env, fs, net::SocketAddr, process::Command, thread, time::Instant,
};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::PATIENCE,
    process::{Guard, program},
    wait_for,
};
use tempfile::TempDir;

use super::{
    clients::{self, Clients},
    prometheus::Prometheus,
    router::{self, CLIENT, ROUTER},
};
use crate::{
    package::{
        build,
        machine::{Machine, Network},
        machines::{install_package, recipe},
    },
    root, said,
};

/// The guide promises this number, without the installation of packages.
const COMMANDS_MAX: usize = 8;

/// Returns the commands in the guide's first block with this text.
pub(super) fn commands(containing: &str) -> Vec<String> {
    let block = recipe("service-address", containing).replace("\\\n", "");
    assert!(!block.contains([';', '&', '|']), "a line has several commands: {block}");
    block.trim().lines().map(str::to_owned).collect()
}

/// Installs a package of Debian that `tests/install` has downloaded.
pub(super) fn install(machine: &Machine, package: &str) {
    machine.run("mkdir packages");
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(root().join("target/packages").join(package).join("."));
    assert!(copy.arg(machine.path("/root/packages")).status().unwrap().success());
    machine.run("dpkg --install packages/*.deb");
}

pub(super) struct Site {
    pub(super) nodes: [Machine; 3],
    /// The service address, with port 25.
    pub(super) address: SocketAddr,
    /// The number of the guide's commands that have been run.
    pub(super) commands: usize,
    begun: Instant,
    _client: Guard,
    pub(super) network: Network,
    pub(super) dir: TempDir,
}

impl Site {
    /// Creates the cluster. From now on, the calling thread is a client behind the router.
    pub(super) fn create(kind: &str) -> Self {
        let begun = Instant::now();
        let dir = tempfile::tempdir().unwrap();
        let [package, _] = build(dir.path());
        let network = Network::new(dir.path());
        let _client = router::attach_this_thread(&network, dir.path());
        let nodes = [1, 2, 3].map(|number| Machine::new(&network, dir.path(), number));
        for node in &nodes {
            add_default_route(node);
            install_package(node, &package);
        }

        let init = commands(&format!("--balancer {kind}")).concat();
        let mut words = init.split_whitespace().skip_while(|word| *word != "--service-address");
        let address = SocketAddr::new(words.nth(1).unwrap().parse().unwrap(), 25);
        let mut site = Self { nodes, address, commands: 0, begun, _client, network, dir };
        site.lap("installed");
        let told = site.follow(0, &init);
        let token = told.lines().find_map(|line| line.strip_prefix("ppswd join --token "));
        let join = commands("ppswd join").concat().replace("TOKEN", token.expect(&told));
        site.follow(1, &join);
        site.follow(2, &join);
        site.wait_until_whole();
        site
    }

    /// Runs a command of the guide on a node.
    pub(super) fn follow(&mut self, index: usize, command: &str) -> String {
        self.commands += 1;
        self.nodes[index].run(command)
    }

    /// Finishes the guide, and disturbs each node in every way.
    pub(super) fn exercise(&mut self) -> Prometheus {
        self.test_as_a_client();
        assert!(self.commands <= COMMANDS_MAX, "the guide needs {} commands", self.commands);
        self.lap("followed the guide");
        // A site without users asks for attention, whether or not a node is drained.
        self.nodes[0].run(
            "cd /etc/ppswd/policy && echo 'postmaster: admin@example.net' >> domains/example.edu/aliases \
             && ppswctl policy push . --reason 'our users'",
        );
        self.nodes[0].until("ppswctl status | grep -x 'Mail is flowing.'");
        let prometheus = Prometheus::start(self.dir.path(), &self.nodes);

        let clients = Clients::start("drains", self.address, PATIENCE / 4);
        for index in 0..3 {
            self.drain(index, &clients, &prometheus);
            self.restart(index, &clients);
        }
        let drains = clients.stop();
        assert!(drains.failures.is_empty(), "clients have noticed: {:#?}", drains.failures);
        prometheus.assert_none_has_fired();
        self.lap("drained and restarted");

        // These clients soon give up on a dead node, and send their next message.
        let clients = Clients::start("kills", self.address, PATIENCE / 60);
        for index in 0..3 {
            self.kill(index, &clients);
        }
        let kills = clients.stop();
        self.lap("killed");
        self.wait_for_delivery(&[drains.taken, kills.taken].concat());
        self.check_client_addresses();
        prometheus
    }

    fn lap(&self, what: &str) {
        println!("{what}: {:.1} s", self.begun.elapsed().as_secs_f64());
    }

    fn test_as_a_client(&mut self) {
        // A person is slower than the balancer's first checks.
        for index in 0..3 {
            self.session_at(index).quit();
        }
        let programs = program("ppswctl").parent().unwrap().display().to_string();
        for command in commands("ppswctl balancer test") {
            let command = command.replace("192.0.2.25", &self.address.ip().to_string());
            let mut shell = Command::new("sh");
            shell.env("PATH", format!("{programs}:{}", env::var("PATH").unwrap()));
            let output =
                shell.env("HOME", self.dir.path()).args(["-c", &command]).output().unwrap();
            assert!(output.status.success(), "{command}: {}", said(&output));
            self.commands += 1;
        }
        self.network.receive("X-Mailer: swaks");
    }

    /// Connects to the service address until the balancer chooses this node.
    pub(super) fn session_at(&self, index: usize) -> Client {
        wait_for(&format!("a session with node {}", index + 1), PATIENCE, || {
            let mut client = clients::connect(self.address, PATIENCE / 30).ok()?;
            let reply = clients::send(&mut client, "probe").ok()?;
            if self.receiver_of(&reply) == index {
                return Some(client);
            }
            client.quit();
            None
        })
    }

    /// IPVS remembers the node of a closed connection for two minutes. A client that gets the same
    /// port again must not be sent there if that node has been drained since.
    #[cfg(target_arch = "x86_64")]
    pub(super) fn return_from_the_same_port_after_a_drain(&self) {
        let source = SocketAddr::new(CLIENT.into(), 20_025);
        let send = || {
            let mut client = clients::connect_from(source, self.address).unwrap();
            let reply = clients::send(&mut client, "same-port").unwrap();
            client.quit();
            self.receiver_of(&reply)
        };
        let index = send();
        let other = &self.nodes[(index + 1) % 3];
        other.run(&format!("ppswctl drain {}", index + 1));
        self.wait_for_refusals(index);
        assert_ne!(send(), index);
        other.run(&format!("ppswctl undrain {}", index + 1));
        self.wait_until_whole();
    }

    fn wait_for_refusals(&self, index: usize) {
        let node = SocketAddr::new(self.nodes[index].address.parse().unwrap(), 25);
        wait_for("the node to refuse sessions", PATIENCE, || {
            Client::connect_from(CLIENT.into(), node).map(Client::quit).err()
        });
    }

    fn receiver_of(&self, acceptance: &Reply) -> usize {
        let id = acceptance.text.split_once("id=").unwrap().1.trim();
        let arrival = format!("{id} <= ");
        wait_for(&format!("{arrival} in a mail log"), PATIENCE, || {
            self.nodes.iter().position(|node| mail_log(node).contains(&arrival))
        })
    }

    fn drain(&self, index: usize, clients: &Clients, prometheus: &Prometheus) {
        let other = &self.nodes[(index + 1) % 3];
        self.during_a_transaction(index, other, &format!("ppswctl drain {}", index + 1));
        clients.wait_for_more();
        prometheus.wait_until_only_the_drain_is_pending();
        other.run(&format!("ppswctl undrain {}", index + 1));
        self.wait_until_whole();
    }

    fn restart(&self, index: usize, clients: &Clients) {
        self.during_a_transaction(index, &self.nodes[index], "systemctl restart ppswd");
        self.wait_until_whole();
        clients.wait_for_more();
    }

    /// Runs a command that drains a node. A message to that node begins before the command, and
    /// ends only when the node refuses new sessions.
    fn during_a_transaction(&self, index: usize, machine: &Machine, command: &str) {
        let mut client = self.session_at(index);
        let id = format!("open-{}", self.begun.elapsed().as_millis());
        clients::begin(&mut client, &id).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| machine.run(command));
            self.wait_for_refusals(index);
            clients::finish(&mut client).unwrap_or_else(|error| panic!("{command}: {error}"));
            client.quit();
        });
        self.wait_for_delivery(&[id]);
    }

    fn kill(&mut self, index: usize, clients: &Clients) {
        self.session_at(index).quit();
        self.nodes[index].cut_power();
        clients.wait_for_more();
        let node = &mut self.nodes[index];
        node.boot(&self.network);
        node.connect();
        add_default_route(node);
        self.wait_until_whole();
        self.session_at(index).quit();
    }

    fn wait_until_whole(&self) {
        for node in &self.nodes {
            node.until("ppswctl status | grep -i 'survives the loss of any'");
            node.until(r#"test "$(ppswctl --json status | grep -o '"state":"up"' | wc -l)" = 3"#);
        }
    }

    fn wait_for_delivery(&self, ids: &[String]) {
        let mut missing = BTreeSet::from_iter(ids.iter().map(String::as_str));
        wait_for("all mail that was accepted", PATIENCE, || {
            for message in self.network.messages() {
                missing.remove(clients::id_of(&message).unwrap_or_default());
            }
            missing.is_empty().then_some(())
        });
    }

    fn check_client_addresses(&self) {
        for node in &self.nodes {
            let log = mail_log(node);
            let arrivals = Vec::from_iter(log.lines().filter(|line| line.contains(" <= ")));
            assert!(!arrivals.is_empty(), "{log}");
            for line in arrivals {
                assert!(line.contains(&format!("[{CLIENT}]")), "{line}");
            }
        }
    }
}

pub(super) fn add_default_route(machine: &Machine) {
    machine.run(&format!("ip route add default via {ROUTER}"));
}

/// A node that has had no mail may have no log yet.
fn mail_log(node: &Machine) -> String {
    fs::read_to_string(node.changed_file("/var/log/ppswd/mainlog")).unwrap_or_default()
}
