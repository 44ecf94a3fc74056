//! Carries out the procedures of the manual on a cluster, with the commands that the manual gives.

use std::{fs, path::Path, process::Command};

use crate::{cluster::Cluster, process::program};

/// The lines in the code blocks of one section.
#[derive(Clone, Debug)]
pub struct Procedure(Vec<String>);

impl Procedure {
    /// Reads the section with this heading from a page below `docs`.
    pub fn of(page: &str, heading: &str) -> Self {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let text = fs::read_to_string(docs.join(page)).unwrap();
        let (_, rest) = text.split_once(&format!("# {heading}\n")).expect("the heading");
        let section = rest.split("\n##").next().unwrap();
        let blocks = section.split("```").skip(1).step_by(2);
        // The first line of a block names its language.
        let lines = blocks.flat_map(|block| block.lines().skip(1)).map(str::trim);
        let lines: Vec<String> = lines.filter(|line| !line.is_empty()).map(Into::into).collect();
        assert!(!lines.is_empty(), "{page} has no code below {heading}");
        Self(lines)
    }

    /// Fills in a placeholder, or replaces the value of an example.
    #[must_use]
    pub fn with(self, example: &str, value: impl ToString) -> Self {
        assert!(self.0.iter().any(|line| line.contains(example)), "no {example} in {self:?}");
        Self(self.0.iter().map(|line| line.replace(example, &value.to_string())).collect())
    }

    /// Chooses the lines that contain a text, where the manual offers alternatives.
    #[must_use]
    pub fn only(mut self, text: &str) -> Self {
        self.0.retain(|line| line.contains(text));
        assert!(!self.0.is_empty(), "no line contains {text}");
        self
    }

    /// Returns the lines, for a block that belongs in a file.
    pub fn text(&self) -> String {
        self.0.join("\n")
    }

    /// Runs the lines on the machine of a node, and returns what they print. All must succeed.
    pub fn run(&self, cluster: &mut Cluster, node: u64) -> String {
        self.try_run(cluster, node).unwrap_or_else(|said| panic!("{said}"))
    }

    /// Like [`Self::run`], but stops at a command that fails.
    ///
    /// # Errors
    /// The commands so far, and what they have printed.
    pub fn try_run(&self, cluster: &mut Cluster, node: u64) -> Result<String, String> {
        let mut said = String::new();
        for line in &self.0 {
            match line.as_str() {
                "systemctl stop ppswd" if cluster.is_running(node) => cluster.terminate(node),
                "systemctl start ppswd" => cluster.restart(node),
                "systemctl stop ppswd" => {}
                command => {
                    let output = shell(cluster, node, command).output().unwrap();
                    let text = [output.stdout, output.stderr].concat();
                    let text = format!("$ {command}\n{}", String::from_utf8_lossy(&text));
                    print!("{text}");
                    said.push_str(&text);
                    if !output.status.success() {
                        return Err(said);
                    }
                }
            }
        }
        Ok(said)
    }
}

/// Prepares a command that finds the programs under test, and the files of a node.
fn shell(cluster: &Cluster, node: u64, line: &str) -> Command {
    let config = cluster.node_dir(node).join("ppswd.toml");
    let line = line.replace("/etc/ppswd/ppswd.toml", config.to_str().unwrap());
    let arguments = match line.split_once(' ') {
        Some(("ppswd", rest)) => format!("'{}' {rest}", program("ppswd").display()),
        Some(("ppswctl", rest)) => {
            let file = cluster.dir().join("cluster.json");
            format!("'{}' --cluster '{}' {rest}", program("ppswctl").display(), file.display())
        }
        _ => panic!("expected a command of ppswitch, found {line}"),
    };
    let mut command = Command::new("sh");
    command.args(["-c", &arguments]).current_dir(cluster.node_dir(node));
    command
}
