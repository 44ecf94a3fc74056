//! The postmaster's answers to questions that the configuration leaves open.

#[derive(Clone, Copy, Debug)]
pub struct Choices<'a> {
    /// No Unix account receives mail on the machine of Postfix.
    pub no_local_mailboxes: bool,
    /// The absolute path of the directory in which each node will have passwords, keys and CAs.
    pub node_directory: &'a str,
}
