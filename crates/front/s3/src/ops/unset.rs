//! Settings that no bucket can have here. Tools such as Terraform read them all, and get Amazon's answer for "not set".

use super::protection::not_set;
use crate::call::Call;
use crate::error::Result;
use s3s::dto::*;

fn empty<T: Default>() -> Result<T> {
    Ok(T::default())
}

macro_rules! unset {
    ($($name:ident($input:ty) -> $output:ty: $action:literal, $answer:expr;)*) => {
        $(pub async fn $name(call: &mut Call, input: $input) -> Result<$output> {
            call.bucket(&input.bucket, $action, None).await?;
            $answer
        })*
    };
}

unset! {
    get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput)
        -> GetBucketAccelerateConfigurationOutput:
        "GetAccelerateConfiguration", empty();
    get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput:
        "GetBucketLogging", empty();
    get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput:
        "GetBucketRequestPayment",
        Ok(GetBucketRequestPaymentOutput { payer: Some(Payer::from_static(Payer::BUCKET_OWNER)) });
    get_bucket_analytics_configuration(GetBucketAnalyticsConfigurationInput) -> GetBucketAnalyticsConfigurationOutput:
        "GetAnalyticsConfiguration", Err(not_set("NoSuchConfiguration"));
    list_bucket_analytics_configurations(ListBucketAnalyticsConfigurationsInput)
        -> ListBucketAnalyticsConfigurationsOutput:
        "GetAnalyticsConfiguration", empty();
    get_bucket_intelligent_tiering_configuration(GetBucketIntelligentTieringConfigurationInput)
        -> GetBucketIntelligentTieringConfigurationOutput:
        "GetIntelligentTieringConfiguration", Err(not_set("NoSuchConfiguration"));
    list_bucket_intelligent_tiering_configurations(ListBucketIntelligentTieringConfigurationsInput)
        -> ListBucketIntelligentTieringConfigurationsOutput:
        "GetIntelligentTieringConfiguration", empty();
    get_bucket_inventory_configuration(GetBucketInventoryConfigurationInput) -> GetBucketInventoryConfigurationOutput:
        "GetInventoryConfiguration", Err(not_set("NoSuchConfiguration"));
    list_bucket_inventory_configurations(ListBucketInventoryConfigurationsInput)
        -> ListBucketInventoryConfigurationsOutput:
        "GetInventoryConfiguration", empty();
    get_bucket_metrics_configuration(GetBucketMetricsConfigurationInput) -> GetBucketMetricsConfigurationOutput:
        "GetMetricsConfiguration", Err(not_set("NoSuchConfiguration"));
    list_bucket_metrics_configurations(ListBucketMetricsConfigurationsInput) -> ListBucketMetricsConfigurationsOutput:
        "GetMetricsConfiguration", empty();
}
