//! The sector size of a new export. Both sides of a mirror are paths to one disk, so the primary decides for both.

use super::message::{Action, MirrorReply, PairRequests};
use crate::net::message::{Reply, Request, expect_reply};
use crate::site::{Site, unavailable};
use cairn_env_real::runtime::timeout;
use cairn_macros::boxed;
use cairn_records::mirrors::Pair;
use cairn_records::sectors::{self, logical_size, parse_size};
use cairn_service::Local;
use cairn_service::operation::{Error, Result};
use cairn_wire::mds::VolumeInfo;
use std::time::Duration;

const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

/// As [`sectors::choose`]. A mirror keeps the size that either side has, even while it is empty.
#[boxed]
pub async fn choose(local: &Local, info: &VolumeInfo, wanted: Option<&str>) -> Result<&'static str> {
    let site = Site::new(local);
    let Some(pair) = Pair::read(&site.store, info.volume).await? else {
        return sectors::choose(&site.cluster, info, wanted).await;
    };
    let own = sectors::of(&site.cluster, info.volume).await?;
    let theirs = ask(&site, &pair, None).await.unwrap_or_default();
    let known = if pair.side.is_primary() { own.or(theirs) } else { theirs.or(own) };
    let size = wanted.and_then(parse_size).or(known).unwrap_or(sectors::DEFAULT);
    check_same(info, known, size).map(|()| size)
}

/// As [`sectors::record`]. The first size of a secondary is recorded at its primary first.
#[boxed]
pub async fn record(local: &Local, info: &VolumeInfo, size: &str) -> Result<()> {
    let site = Site::new(local);
    let secondary = Pair::read(&site.store, info.volume).await?.filter(|pair| !pair.side.is_primary());
    if let Some(pair) = secondary
        && sectors::of(&site.cluster, info.volume).await?.is_none()
    {
        let unreached = |error| {
            unavailable(format!("the primary of volume {} must agree to its first sector size: {error}", info.name))
        };
        check_same(info, ask(&site, &pair, Some(size)).await.map_err(unreached)?, size)?;
    }
    sectors::record(&site.cluster, info, size).await
}

fn check_same(info: &VolumeInfo, known: Option<&str>, size: &str) -> Result<()> {
    match known.filter(|known| logical_size(known) != logical_size(size)) {
        Some(known) => Err(Error::Refused(format!(
            "the mirror of volume {} has the sector size {known} in both clusters; leave the size out",
            info.name
        ))),
        None => Ok(()),
    }
}

/// The sector size of the other side, if it has one.
async fn ask(site: &Site, pair: &Pair, proposal: Option<&str>) -> Result<Option<&'static str>> {
    let mut request = pair.request(Action::Inspect);
    if let Request::Mirror(request) = &mut request {
        request.sector_size = proposal.map(str::to_owned);
    }
    let reply = async { site.connect(&site.peer(&pair.peer).await?).await?.call(&request).await };
    let reply = timeout(ANSWER_TIME_MAX, reply).await.map_err(|_| unavailable("it did not answer"))??;
    let size = expect_reply!(reply, Reply::Mirror(MirrorReply::Inspected { sector_size, .. }) => sector_size);
    size.map(|size| size.as_deref().and_then(parse_size))
}
