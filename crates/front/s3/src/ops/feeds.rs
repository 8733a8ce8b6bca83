//! The replication and notification configurations of a bucket. An ARN in them ends in the name of an endpoint.

use super::protection::not_set;
use crate::attributes::{OBJECT_TAGS_MAX, tags_from_xml, tags_to_xml};
use crate::call::Call;
use crate::error::Result;
use cairn_objects::catalog::Bucket;
use cairn_objects::feeds::{EndpointKind, Rule, rules_of};
use cairn_objects::model;
use cairn_wire::mds::MdsError;
use s3s::dto::*;

const TOPIC: &str = ":sns:";

fn endpoint_of(arn: &str) -> String {
    arn.rsplit(':').next().unwrap_or_default().to_owned()
}

fn is_enabled(status: &str) -> Result<bool> {
    match status {
        "Enabled" => Ok(true),
        "Disabled" => Ok(false),
        _ => Err(fail!(MalformedXML, "a status is Enabled or Disabled")),
    }
}

fn status(is_enabled: bool) -> String {
    if is_enabled { "Enabled" } else { "Disabled" }.to_owned()
}

/// A feed hands over what the bucket holds, so a key that may not read all of it cannot start one.
async fn store(call: &Call, bucket: &Bucket, kind: EndpointKind, rules: &[Rule]) -> Result {
    if kind == EndpointKind::Bucket && !rules.is_empty() {
        call.require(bucket, "GetObject", Some("*"), call.has(bucket, None))?;
    }
    call.objects.catalog().set_rules(bucket, kind, None, rules).await.map_err(|error| match error.mds() {
        Some(MdsError::Invalid(why)) => fail!(InvalidArgument, "{why}"),
        Some(MdsError::Refused(why)) => fail!(NotImplemented, "{why}"),
        Some(MdsError::NotFound(_)) => cairn_objects::Error::NoSuchBucket.into(),
        _ => error.into(),
    })
}

fn replication_rule(rule: ReplicationRule, role: &str) -> Result<Rule> {
    let destination = &rule.destination;
    let criteria = rule.source_selection_criteria.unwrap_or_default();
    let unsupported = [
        (destination.encryption_configuration.is_some(), "EncryptionConfiguration"),
        (destination.access_control_translation.is_some(), "AccessControlTranslation"),
        (destination.account.is_some(), "Account"),
        (destination.replication_time.as_ref().is_some_and(|it| it.status.as_str() == "Enabled"), "ReplicationTime"),
        (destination.storage_class.as_ref().is_some_and(|it| it.as_str() != "STANDARD"), "StorageClass"),
        (criteria.replica_modifications.is_some_and(|it| it.status.as_str() == "Enabled"), "ReplicaModifications"),
        (criteria.sse_kms_encrypted_objects.is_some_and(|it| it.status.as_str() != "Enabled"), "leaving out SSE-KMS"),
        (
            rule.existing_object_replication.is_some_and(|it| it.status.as_str() != "Enabled"),
            "leaving out existing objects",
        ),
    ];
    if let Some((_, what)) = unsupported.iter().find(|(is_asked, _)| *is_asked) {
        return Err(fail!(NotImplemented, "{what} is not supported in a replication rule"));
    }
    let deletes = match rule.delete_marker_replication.and_then(|it| it.status) {
        Some(status) => is_enabled(status.as_str())?,
        // As at Amazon, a rule of the first version of the syntax replicates delete markers.
        None => rule.filter.is_none(),
    };
    let filter = rule.filter.unwrap_or_default();
    let and = filter.and.unwrap_or_default();
    let mut prefixes = [rule.prefix, filter.prefix, and.prefix].into_iter().flatten().filter(|it| !it.is_empty());
    let prefix = prefixes.next().unwrap_or_default();
    if prefixes.next().is_some() {
        return Err(fail!(MalformedXML, "a rule has at most one prefix"));
    }
    let tags: Vec<Tag> = filter.tag.into_iter().chain(and.tags.unwrap_or_default()).collect();
    Ok(Rule {
        id: rule.id.unwrap_or_default(),
        endpoint: endpoint_of(&destination.bucket),
        arn: role.to_owned(),
        disabled: !is_enabled(rule.status.as_str())?,
        priority: rule.priority,
        prefix,
        tags: tags_from_xml(&tags, OBJECT_TAGS_MAX)?,
        deletes,
        ..Rule::default()
    })
}

fn replication_xml(rule: Rule) -> ReplicationRule {
    let mut tags = tags_to_xml(rule.tags);
    let mut filter = ReplicationRuleFilter::default();
    match tags.len() {
        0 => filter.prefix = Some(rule.prefix),
        1 if rule.prefix.is_empty() => filter.tag = tags.pop(),
        _ => filter.and = Some(ReplicationRuleAndOperator { prefix: Some(rule.prefix), tags: Some(tags) }),
    }
    ReplicationRule {
        delete_marker_replication: Some(DeleteMarkerReplication { status: Some(status(rule.deletes).into()) }),
        destination: Destination { bucket: EndpointKind::Bucket.arn(&rule.endpoint), ..Destination::default() },
        existing_object_replication: None,
        filter: Some(filter),
        id: Some(rule.id),
        prefix: None,
        priority: rule.priority,
        source_selection_criteria: None,
        status: status(!rule.disabled).into(),
    }
}

pub async fn put_bucket_replication(
    call: &mut Call,
    input: PutBucketReplicationInput,
) -> Result<PutBucketReplicationOutput> {
    let bucket = call.bucket(&input.bucket, "PutReplicationConfiguration", None).await?;
    let ReplicationConfiguration { role, rules } = input.replication_configuration;
    let rules = rules.into_iter().map(|rule| replication_rule(rule, &role)).collect::<Result<Vec<_>>>()?;
    store(call, &bucket, EndpointKind::Bucket, &rules).await.map(|()| Default::default())
}

pub async fn get_bucket_replication(
    call: &mut Call,
    input: GetBucketReplicationInput,
) -> Result<GetBucketReplicationOutput> {
    let bucket = call.bucket(&input.bucket, "GetReplicationConfiguration", None).await?;
    let rules = rules_of(&bucket, EndpointKind::Bucket);
    let role = rules.first().ok_or_else(|| not_set("ReplicationConfigurationNotFoundError"))?.arn.clone();
    let rules = rules.into_iter().map(replication_xml).collect();
    Ok(GetBucketReplicationOutput { replication_configuration: Some(ReplicationConfiguration { role, rules }) })
}

pub async fn delete_bucket_replication(
    call: &mut Call,
    input: DeleteBucketReplicationInput,
) -> Result<DeleteBucketReplicationOutput> {
    let bucket = call.bucket(&input.bucket, "PutReplicationConfiguration", None).await?;
    store(call, &bucket, EndpointKind::Bucket, &[]).await.map(|()| Default::default())
}

/// Sets `x-amz-replication-status`. It costs a call to the shard, so only HEAD has it.
pub async fn announce_status(call: &mut Call, name: &str, key: &str, object: &model::Object) -> Result {
    let bucket = call.find_bucket(name).await?;
    if let Some(status) = call.objects.replication_status(&bucket, key, object).await? {
        call.set("x-amz-replication-status", status);
    }
    Ok(())
}

fn event_rule(
    id: Option<String>,
    arn: String,
    events: Vec<Event>,
    filter: Option<NotificationConfigurationFilter>,
) -> Result<Rule> {
    let events = events.into_iter().map(String::from).collect();
    let mut rule = Rule { id: id.unwrap_or_default(), endpoint: endpoint_of(&arn), arn, events, ..Rule::default() };
    for FilterRule { name, value } in filter.and_then(|it| it.key?.filter_rules).unwrap_or_default() {
        let field = match name.map(|name| name.as_str().to_ascii_lowercase()).as_deref() {
            Some("prefix") if rule.prefix.is_empty() => &mut rule.prefix,
            Some("suffix") if rule.suffix.is_empty() => &mut rule.suffix,
            _ => return Err(fail!(InvalidArgument, "a filter has at most one prefix and one suffix")),
        };
        *field = value.unwrap_or_default();
    }
    Ok(rule)
}

pub async fn put_bucket_notification_configuration(
    call: &mut Call,
    input: PutBucketNotificationConfigurationInput,
) -> Result<PutBucketNotificationConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketNotification", None).await?;
    let wanted = input.notification_configuration;
    if wanted.event_bridge_configuration.is_some()
        || wanted.lambda_function_configurations.is_some_and(|all| !all.is_empty())
    {
        return Err(fail!(NotImplemented, "events go to a queue or a topic whose ARN ends in the name of a webhook"));
    }
    let mut rules = Vec::new();
    for queue in wanted.queue_configurations.unwrap_or_default() {
        rules.push(event_rule(queue.id, queue.queue_arn, queue.events, queue.filter)?);
    }
    for topic in wanted.topic_configurations.unwrap_or_default() {
        rules.push(event_rule(topic.id, topic.topic_arn, topic.events, topic.filter)?);
    }
    store(call, &bucket, EndpointKind::Webhook, &rules).await.map(|()| Default::default())
}

pub async fn get_bucket_notification_configuration(
    call: &mut Call,
    input: GetBucketNotificationConfigurationInput,
) -> Result<GetBucketNotificationConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, "GetBucketNotification", None).await?;
    let mut output = GetBucketNotificationConfigurationOutput::default();
    for Rule { id, arn, prefix, suffix, events, .. } in rules_of(&bucket, EndpointKind::Webhook) {
        let mut parts = Vec::new();
        for (name, value) in [("prefix", prefix), ("suffix", suffix)] {
            if !value.is_empty() {
                parts.push(FilterRule { name: Some(name.to_owned().into()), value: Some(value) });
            }
        }
        let key = (!parts.is_empty()).then_some(S3KeyFilter { filter_rules: Some(parts) });
        let filter = key.map(|key| NotificationConfigurationFilter { key: Some(key) });
        let events = events.into_iter().map(Event::from).collect();
        let id = Some(id);
        if arn.contains(TOPIC) {
            output.topic_configurations.get_or_insert_default().push(TopicConfiguration {
                events,
                filter,
                id,
                topic_arn: arn,
            });
        } else {
            output.queue_configurations.get_or_insert_default().push(QueueConfiguration {
                events,
                filter,
                id,
                queue_arn: arn,
            });
        }
    }
    Ok(output)
}
