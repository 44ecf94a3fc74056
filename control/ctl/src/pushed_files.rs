//! The files that a push sends: the form that nodes read, and the originals for `policy pull`.

use std::{collections::BTreeMap, path::Path, time::Duration};

use bytes::Bytes;
use ppsw_base::levels::ORIGINALS_LEVEL;
use ppsw_control::{client, versions::ORIGINAL_PREFIX};
use ppsw_policy::tables::{is_plain, line};
use tokio::time::{Instant, sleep};

use crate::{Failure, address::Admin, import::Import, status};

/// How long a new cluster may need to learn what its members support.
const LEVEL_WAIT: Duration = Duration::from_secs(3);
const LEVEL_POLL: Duration = Duration::from_millis(100);

/// The files of a directory, by path.
pub(crate) struct Directory {
    /// The files as nodes read them: in UTF-8, and with spreadsheets converted to tables.
    pub(crate) files: BTreeMap<String, Bytes>,
    /// The files that the conversion has changed, as they were before.
    originals: BTreeMap<String, Bytes>,
}

impl Directory {
    pub(crate) fn read(dir: &Path) -> Result<Self, Failure> {
        let mut originals = BTreeMap::new();
        let files = Import::read_all_with(dir, |path, content| {
            originals.insert(path.to_owned(), Bytes::copy_from_slice(content));
        })?;
        let files: BTreeMap<String, Bytes> =
            files.into_iter().map(|(path, content)| (path, content.into())).collect();
        originals.retain(|path, original| files.get(path) != Some(&*original));
        Ok(Self { files, originals })
    }

    /// Returns the files to send. They include the originals if all nodes can store them.
    pub(crate) async fn for_cluster(
        self,
        admin: &mut Admin,
    ) -> Result<BTreeMap<String, Bytes>, Failure> {
        let Self { mut files, originals } = self;
        warn_of_misread_line(admin, Vec::from_iter(&files)).await?;
        if !originals.is_empty() && feature_level(admin).await? >= ORIGINALS_LEVEL {
            for (path, content) in originals {
                files.insert(format!("{ORIGINAL_PREFIX}{path}"), content);
            }
        }
        Ok(files)
    }
}

/// Warns of the first line that release 0.1.0 reads differently, if the cluster may have such a node.
pub(crate) async fn warn_of_misread_line(
    admin: &mut Admin,
    files: Vec<(&String, &Bytes)>,
) -> Result<(), Failure> {
    let place = files.into_iter().find_map(|(path, content)| misread_line(path, content));
    if let Some(place) = place
        && feature_level(admin).await? == 0
    {
        note!(
            "ppswctl: warning: {place}: a node of release 0.1.0 would misread this line. If you have one, write \
             `key: value` without indentation, and a space after each `#`"
        );
    }
    Ok(())
}

/// Returns the path and the number of a table's first line that not all releases read alike.
fn misread_line(path: &str, content: &[u8]) -> Option<String> {
    let (_, kind) = line::place(path)?;
    let index = str::from_utf8(content).ok()?.lines().position(|line| !is_plain(line, kind))?;
    Some(format!("{path}:{}", index + 1))
}

/// Returns the feature level that all nodes support.
async fn feature_level(admin: &mut Admin) -> Result<u32, Failure> {
    let deadline = Instant::now() + LEVEL_WAIT;
    loop {
        let mut level = client::stage(admin, &BTreeMap::new()).await?.feature_level;
        // Releases up to 0.6.0 tell their level only in the status, which a pusher may not ask for.
        if level == 0 {
            level = status::ask(admin).await?.settings.unwrap_or_default().feature_level;
        }
        if level > 0 || Instant::now() >= deadline {
            return Ok(level);
        }
        sleep(LEVEL_POLL).await;
    }
}
