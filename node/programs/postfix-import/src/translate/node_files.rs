//! Collects the files that stay outside the policy, and that each node reads itself.

use super::{output::unused_name, site::Site};
use crate::{read::source::base_name, report::Origin};

const ADVICE: &str = "Put the file there on each node, readable only by ppswd.";

impl Site<'_> {
    /// Returns the path on the nodes for a file that a parameter names. When importing from a copy
    /// of the configuration, a readable file is added to the output. Any other keeps its path.
    pub(super) fn node_file(&mut self, parameter: &str, origin: &Origin, path: &str) -> String {
        if !self.directory.is_original()
            && let Ok((_, content)) = self.directory.read(path)
        {
            return self.new_node_file(parameter, origin, base_name(path), content);
        }
        self.report.note(origin, &format!("{parameter} is read from {path}"), ADVICE);
        self.report.need(&format!("The file {path}, for {parameter}."));
        path.to_owned()
    }

    /// Adds a file for the nodes, and returns its path there.
    pub(super) fn new_node_file(
        &mut self,
        parameter: &str,
        origin: &Origin,
        name: &str,
        content: Vec<u8>,
    ) -> String {
        let files = &mut self.out.node_files;
        // A name is reused if its file has the same content.
        let name = unused_name(name, "", |name| files.get(name).is_some_and(|old| *old != content));
        let path = format!("{}/{name}", self.choices.node_directory.trim_end_matches('/'));
        files.insert(name, content);
        let advice = format!("{ADVICE} --node-files chooses the directory.");
        self.report.note(origin, &format!("{parameter} is read from {path}"), &advice);
        self.report.need(&format!("The file {path}, for {parameter}."));
        path
    }
}
