//! A client for etcd's `KV` service. The protobuf messages have only the fields that the benchmark
//! uses, and are written by hand, so the build does not need protoc.

use http::uri::PathAndQuery;
use prost::Message;
use tonic::Status;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

/// The value of `Compare.target` that compares modification revisions.
const TARGET_MOD: i32 = 2;

#[derive(Clone, PartialEq, Message)]
pub struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "vec", tag = "5")]
    pub value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// A test for equality, which is the default `result`.
#[derive(Clone, PartialEq, Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
}

#[derive(Clone, PartialEq, Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<ResponseOp>,
}

/// A connection to one member. All reads other than [`Kv::ping`] are linearisable.
#[derive(Clone)]
pub struct Kv(pub Channel);

impl Kv {
    /// Checks that the member is running, whether or not it has a leader.
    pub async fn ping(&self) -> Result<(), Status> {
        let request = RangeRequest { key: b"ping".to_vec(), serializable: true, range_end: vec![] };
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Reads `key`, or the keys from `key` to before `range_end` if that is not empty.
    pub async fn range(&self, key: Vec<u8>, range_end: Vec<u8>) -> Result<Vec<KeyValue>, Status> {
        let request = RangeRequest { key, range_end, serializable: false };
        let response: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs)
    }

    pub async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> Result<(), Status> {
        self.call("/etcdserverpb.KV/Put", PutRequest { key, value }).await
    }

    /// Reads several keys in one transaction, and returns those that exist.
    pub async fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<KeyValue>, Status> {
        let ranges = keys.iter().map(|key| RangeRequest { key: key.clone(), ..Default::default() });
        let success = ranges.map(|range| RequestOp { range: Some(range), put: None }).collect();
        let response = self.txn(Vec::new(), success).await?;
        Ok(response.responses.into_iter().flat_map(|op| op.range).flat_map(|r| r.kvs).collect())
    }

    /// Writes the pairs if no key of `read` has changed. Returns whether it wrote them.
    pub async fn put_all(
        &self,
        read: Vec<KeyValue>,
        pairs: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> Result<bool, Status> {
        let unchanged = |KeyValue { key, mod_revision, .. }| Compare {
            target: TARGET_MOD,
            key,
            mod_revision: Some(mod_revision),
        };
        let put = |(key, value)| RequestOp { range: None, put: Some(PutRequest { key, value }) };
        let compare = read.into_iter().map(unchanged).collect();
        Ok(self.txn(compare, pairs.map(put).collect()).await?.succeeded)
    }

    async fn txn(
        &self,
        compare: Vec<Compare>,
        success: Vec<RequestOp>,
    ) -> Result<TxnResponse, Status> {
        self.call("/etcdserverpb.KV/Txn", TxnRequest { compare, success }).await
    }

    async fn call<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: Q,
    ) -> Result<R, Status> {
        let mut grpc = Grpc::new(self.0.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let (request, path) = (tonic::Request::new(request), PathAndQuery::from_static(path));
        Ok(grpc.unary(request, path, ProstCodec::<Q, R>::default()).await?.into_inner())
    }
}
