//! Imports the addresses of a domain from pasted text or an uploaded file.

use axum::{
    extract::{Path, State},
    response::Response,
};

use crate::{
    draft::Draft,
    error::PageError,
    form::Posted,
    objects::managed,
    pages::{self, Visitor, import::Pasted},
    review::{Findings, review},
    rights::Kind,
    session::SignedIn,
    site::Site,
    upload::{self, Content, Upload},
};

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, Kind::Domain, &name)?;
    Ok(pages::import::import(&Visitor::new(&site, &user), &object, &Pasted::default()))
}

/// Previews or saves an import, which either adds to the addresses or replaces them.
pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let object = managed(&site, &posted.user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &object, &["aliases"]).await?;
    let aliases = draft.table("aliases").ok_or(PageError::NotFound)?;

    let parsed = if posted.form.is_going_back() {
        // The user has returned from the preview, so the form is shown again without problems.
        Err(Vec::new())
    } else {
        Upload::from_form(&mut posted.form, Content::Aliases(&object.name), aliases)
    };
    let mode = posted.form.get("mode");
    let upload = match parsed {
        Ok(upload) => upload,
        Err(problems) => {
            let pasted = Pasted { text: &upload::typed(&posted.form), mode, problems: &problems };
            return Ok(pages::import::import(&Visitor::new(&site, &posted.user), &object, &pasted));
        }
    };

    match mode {
        "replace" => *aliases = upload.entries,
        _ => upload.add_to(aliases),
    }
    let findings = Findings { report: upload.report, ..Findings::default() };
    let action = format!("{}/import", object.page());
    review(&site, &posted, &object, draft, findings, &action, &object.page()).await
}
