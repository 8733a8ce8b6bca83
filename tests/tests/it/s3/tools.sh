#!/usr/bin/env bash
# Runs S3 clients against a quickstart cluster, in a directory that has a directory `tree`. $1 is a free port.
set -euxo pipefail
export AWS_ACCESS_KEY_ID=$CAIRN_S3_ACCESS_KEY AWS_SECRET_ACCESS_KEY=$CAIRN_S3_SECRET_KEY AWS_DEFAULT_REGION=us-east-1
export AWS_EC2_METADATA_DISABLED=true AWS_CONFIG_FILE=/dev/null no_proxy='*' NO_PROXY='*'
unset AWS_CA_BUNDLE
mkdir data
find tree -type f -size +0 | sed -n 1,40p | cat -n | while read -r n file; do cp "$file" "data/$n é+&.bin"; done
touch data/empty{1..20}
head -c 21M /dev/urandom >data/large

aws=(aws --endpoint-url "$CAIRN_S3")
"${aws[@]}" s3 mb s3://aws
"${aws[@]}" s3 sync --quiet data s3://aws/data
"${aws[@]}" s3 cp --quiet s3://aws/data/large s3://aws/copy
"${aws[@]}" s3 sync --quiet s3://aws/data from-aws
diff -r data from-aws
curl -fsS "$("${aws[@]}" s3 presign s3://aws/copy)" | cmp - data/large
curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" "$CAIRN_S3/aws/copy" |
  cmp - data/large

# Over TLS the AWS clients send checksums in trailers.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 -addext subjectAltName=IP:127.0.0.1 \
  -keyout key.pem -out cert.pem
cairn s3 serve --listen "127.0.0.1:$1" --tls-cert cert.pem --tls-key key.pem &
trap 'kill $!; wait' EXIT
curl -sS --retry 30 --retry-connrefused --cacert cert.pem -o /dev/null "https://127.0.0.1:$1"
aws --endpoint-url "https://127.0.0.1:$1" --ca-bundle cert.pem s3 cp --quiet data/large s3://aws/tls
"${aws[@]}" s3 cp s3://aws/tls - | cmp - data/large
"${aws[@]}" s3 rb --force s3://aws >/dev/null

for signature in --no-progress --signature-v2; do
  s3cmd=(s3cmd --config /dev/null --quiet --no-ssl --host "${CAIRN_S3#http://}" --host-bucket "${CAIRN_S3#http://}")
  s3cmd+=("$signature" --access_key "$AWS_ACCESS_KEY_ID" --secret_key "$AWS_SECRET_ACCESS_KEY")
  "${s3cmd[@]}" mb s3://s3cmd
  "${s3cmd[@]}" sync data/ s3://s3cmd/
  "${s3cmd[@]}" info s3://s3cmd/large
  mkdir from-s3cmd
  "${s3cmd[@]}" sync s3://s3cmd/ from-s3cmd/
  diff -r data from-s3cmd
  rm -r from-s3cmd
  "${s3cmd[@]}" rb --recursive --force s3://s3cmd
done

export RCLONE_CONFIG=/dev/null RCLONE_S3_PROVIDER=Other RCLONE_S3_ENDPOINT=$CAIRN_S3 RCLONE_S3_ENV_AUTH=true
rclone sync --s3-upload-cutoff 8M data :s3:rclone
rclone check data :s3:rclone
rclone check --download data :s3:rclone
rclone purge :s3:rclone

# restic signs each chunk of a body.
export RESTIC_REPOSITORY=s3:$CAIRN_S3/restic RESTIC_PASSWORD=test RESTIC_CACHE_DIR=$PWD/cache
restic init
restic backup data
restic check --read-data
restic restore latest --target from-restic
diff -r data from-restic/data
