//! Events in the JSON of Amazon's notifications, one for each request.

use crate::Failure;
use crate::client::{Body, Client};
use cairn_objects::catalog::Bucket;
use cairn_objects::feeds::{Change, ChangeKind, Rule};
use serde_json::{Value, json};

fn time_text(time_ms: u64) -> String {
    format!("{:.3}", jiff::Timestamp::from_millisecond(time_ms.cast_signed()).unwrap_or_default())
}

/// The message for the entry `number` of a log, if a rule asks for one.
pub(crate) fn message(bucket: &Bucket, rules: &[Rule], number: u64, change: &Change) -> Option<Value> {
    let rule = rules.iter().find(|rule| rule.announces(&change.key, change.kind))?;
    let name = match change.kind {
        ChangeKind::Put => "ObjectCreated:Put",
        ChangeKind::Copied => "ObjectCreated:Copy",
        ChangeKind::Posted => "ObjectCreated:Post",
        ChangeKind::Completed => "ObjectCreated:CompleteMultipartUpload",
        ChangeKind::Deleted | ChangeKind::VersionDeleted => "ObjectRemoved:Delete",
        ChangeKind::Marker => "ObjectRemoved:DeleteMarkerCreated",
        ChangeKind::Tagged => "ObjectTagging:Put",
        ChangeKind::Untagged => "ObjectTagging:Delete",
        ChangeKind::Compare => return None,
    };
    let key = form_urlencoded::byte_serialize(change.key.as_bytes()).collect::<String>().replace("%2F", "/");
    let mut object = json!({"key": key, "sequencer": format!("{number:016X}")});
    if !name.starts_with("ObjectRemoved") {
        object["size"] = change.size.into();
        object["eTag"] = change.etag.as_str().into();
    }
    if !change.is_null {
        object["versionId"] = format!("{:016x}", change.sequence).into();
    }
    Some(json!({"Records": [{
        "eventVersion": "2.1",
        "eventSource": "aws:s3",
        "awsRegion": bucket.documents.get("location").map_or("us-east-1", String::as_str),
        "eventTime": time_text(change.time_ms),
        "eventName": name,
        // The log does not know the request. Libraries insist on these fields.
        "userIdentity": {"principalId": ""},
        "requestParameters": {"sourceIPAddress": "0.0.0.0"},
        "responseElements": {"x-amz-request-id": "", "x-amz-id-2": ""},
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": rule.id,
            "bucket": {
                "name": bucket.name,
                "ownerIdentity": {"principalId": bucket.owner},
                "arn": format!("arn:aws:s3:::{}", bucket.name),
            },
            "object": object,
        },
    }]}))
}

pub(crate) async fn post(client: &Client, message: Value) -> Result<(), Failure> {
    let mut request = ureq::http::Request::post(client.url.as_str()).header("content-type", "application/json");
    if let Some(token) = &client.endpoint.secret {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    // An event is never passed over.
    let response = client.send(request, Body::Text(message.to_string())).await;
    let status = response.map_err(|failure| Failure::Outage(failure.to_string()))?.status();
    if status.is_success() { Ok(()) } else { Err(Failure::Outage(format!("the webhook answers HTTP status {status}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_selects_events_and_each_has_the_fields_of_amazon() {
        let bucket = Bucket { name: "photos".into(), ..Bucket::default() };
        let events = vec!["s3:ObjectCreated:*".to_owned()];
        let rules = [Rule { id: "new".into(), suffix: ".jpg".into(), events, ..Rule::default() }];
        let of = |kind, key: &str| {
            let change =
                Change { kind, key: key.into(), time_ms: 1000, sequence: 9, is_null: false, size: 3, etag: "e".into() };
            message(&bucket, &rules, 0xab, &change)
        };
        let record = &of(ChangeKind::Put, "a/red flower+é.jpg").unwrap()["Records"][0];
        assert_eq!(record["eventName"], "ObjectCreated:Put");
        assert_eq!(record["eventTime"], "1970-01-01T00:00:01.000Z");
        assert_eq!(record["s3"]["configurationId"], "new");
        let object = json!({"key": "a/red+flower%2B%C3%A9.jpg", "sequencer": "00000000000000AB", "size": 3,
            "eTag": "e", "versionId": "0000000000000009"});
        assert_eq!(record["s3"]["object"], object);
        assert_eq!(of(ChangeKind::Copied, "a.jpg").unwrap()["Records"][0]["eventName"], "ObjectCreated:Copy");
        assert_eq!(of(ChangeKind::Posted, "a.jpg").unwrap()["Records"][0]["eventName"], "ObjectCreated:Post");
        assert_eq!(of(ChangeKind::Put, "a.png"), None);
        assert_eq!(of(ChangeKind::Deleted, "a.jpg"), None);
        assert_eq!(of(ChangeKind::Compare, "a.jpg"), None);
    }
}
