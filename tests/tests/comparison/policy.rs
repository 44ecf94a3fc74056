//! Gets a release's version of a policy, and fits it to the test's surroundings.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use ppsw_tests::{folders::files_below, golden::with_list_program_of, recipes};

use crate::{
    release::Release,
    sites::{Site, Source},
};

/// The only changes to a policy. They name the test's files, and remove pauses, chance and the
/// influence of the machine's load. `$RUN` stands for the folder of a run.
const ADAPTATIONS: [(&str, &str); 8] = [
    ("/etc/ppswd/", "$RUN/"),
    ("/run/clamav/clamd.ctl", "127.0.0.1:3310"),
    ("tls=\"verify\"", "tls=\"verify\" tls-ca-file=\"$RUN/certs/clients.pem\""),
    ("set \"delay\" \"5s\"", "set \"delay\" \"0s\""),
    (" randomize=#true", ""),
    ("\nsmtp_load_reserve ", "\n// "),
    ("\nqueue_only_load ", "\n// "),
    ("\ndeliver_queue_load_max ", "\n// "),
];

/// The services that Postfix has if a configuration brings no `master.cf`.
const MASTER_CF: &str = "\
smtp inet n - y - - smtpd
smtp unix - - y - - smtp
relay unix - - y - - smtp
lmtp unix - - y - - lmtp
local unix - n n - - local
error unix - - y - - error
";

#[derive(PartialEq)]
pub(crate) struct Policy {
    /// The content of each file, by its path in the policy directory.
    pub(crate) files: BTreeMap<String, String>,
    /// The recipes of the manual, each with its heading in the first line.
    pub(crate) recipes: Vec<String>,
}

impl Policy {
    /// Returns `None` if the release does not have this policy.
    pub(crate) fn of(site: &Site, release: &Release) -> Option<Self> {
        let deploy = release.files.join("deploy");
        let mut recipes = Vec::new();
        let files = match &site.source {
            Source::Shipped(folder) => read(&deploy.join(folder)),
            Source::Recipes => {
                let page = recipes::read(&release.files)?;
                recipes.extend(page.split("\n## ").skip(1).map(str::to_owned));
                read(&deploy.join("starter"))
            }
            Source::Edited(edits) => {
                // Other sites compare the new starter, so these can do without a third run.
                let mut files = read(&Release::old().files.join("deploy/starter"));
                for edit in edits.iter().copied().flatten() {
                    edit.apply(&mut files);
                }
                files
            }
            Source::ListProgram => {
                let routers = fs::read_to_string(deploy.join("list-program.kdl")).ok()?;
                let mut files = read(&deploy.join("cambridge"));
                let policy = files.get_mut("policy.kdl")?;
                let options = "command=\"$RUN/list-program\" user=\"root\"";
                *policy = with_list_program_of(&routers, policy, options);
                files
            }
            Source::Postfix(folder) => import(folder, release),
        };
        files.contains_key("policy.kdl").then_some(Self { files, recipes })
    }

    /// Returns the section with this heading.
    pub(crate) fn recipe(&self, heading: &str) -> Option<&str> {
        let mut sections = self.recipes.iter().map(String::as_str);
        sections.find(|section| section.lines().next() == Some(heading))
    }

    /// Returns all files and recipes as one text.
    pub(crate) fn text(&self) -> String {
        let texts: Vec<_> = self.files.values().chain(&self.recipes).map(String::as_str).collect();
        texts.join("\n")
    }

    /// Writes the policy directory `config` into the folder of a run.
    pub(crate) fn write(&self, run: &Path) {
        for (name, text) in &self.files {
            let path = run.join("config").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, adapt(text, run)).unwrap();
        }
    }
}

pub(crate) fn adapt(text: &str, run: &Path) -> String {
    let mut text = text.to_owned();
    for (shipped, adapted) in ADAPTATIONS {
        text = text.replace(shipped, adapted);
    }
    text.replace("$RUN", run.to_str().unwrap())
}

fn read(folder: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for path in files_below(folder) {
        let name = path.strip_prefix(folder).unwrap().to_str().unwrap();
        files.insert(name.to_owned(), fs::read_to_string(&path).unwrap());
    }
    files
}

fn import(folder: &Path, release: &Release) -> BTreeMap<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let postfix = dir.path().join("postfix");
    ppsw_tests::folders::copy(folder, &postfix);
    if !postfix.join("master.cf").exists() {
        fs::write(postfix.join("master.cf"), MASTER_CF).unwrap();
    }
    let output = Command::new(release.programs.join("ppswctl"))
        .args(["import", "postfix", "postfix", "--out", "policy", "--no-local-mailboxes"])
        .current_dir(&dir)
        .output()
        .unwrap();
    let files = read(&dir.path().join("policy"));
    assert!(files.contains_key("policy.kdl"), "the import has written no policy: {output:?}");
    files
}
