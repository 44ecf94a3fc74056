//! Many addresses of a domain at once.

use axum::{
    extract::{Path, State},
    response::Response,
};

use crate::{
    draft::Draft,
    error::PageError,
    form::Posted,
    pages::{self, Visitor, import::Pasted},
    review::{Findings, review},
    rights::Kind,
    session::SignedIn,
    site::Site,
    subjects::managed,
    upload::{self, Content, Upload},
};

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, Kind::Domain, &name)?;
    Ok(pages::import::import(&Visitor::new(&site, &user), &subject, &Pasted::default()))
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &subject, &["aliases"]).await?;
    let document = draft.table("aliases").ok_or(PageError::NotFound)?;
    let read = match posted.form.is_going_back() {
        true => Err(Vec::new()),
        false => Upload::of_form(&mut posted.form, Content::Aliases(&subject.name), document),
    };
    let mode = posted.form.get("mode");
    let upload = match read {
        Ok(upload) => upload,
        Err(problems) => {
            let pasted = Pasted { text: &upload::typed(&posted.form), mode, problems: &problems };
            return Ok(pages::import::import(
                &Visitor::new(&site, &posted.user),
                &subject,
                &pasted,
            ));
        }
    };
    match mode {
        "replace" => *document = upload.entries,
        _ => upload.add_to(document),
    }
    let findings = Findings { report: upload.report, ..Findings::default() };
    let action = format!("{}/import", subject.page());
    review(&site, &posted, &subject, (draft, findings), (&action, &subject.page())).await
}
