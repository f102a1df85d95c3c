# The names of this package. common/front.py imports each at its first use.

from hpcai.reduce import advice as advice
from hpcai.reduce import robust as robust
from hpcai.reduce import verify as verify
from hpcai.reduce.advice import Prediction as Prediction
from hpcai.reduce.advice import best as best
from hpcai.reduce.advice import measure_seconds as measure_seconds
from hpcai.reduce.buckets import residuals as residuals
from hpcai.reduce.buckets.bucket import BucketReducer as BucketReducer
from hpcai.reduce.buckets.compression import BUCKET_BYTES as BUCKET_BYTES
from hpcai.reduce.buckets.compression import FOR_SHARDS as FOR_SHARDS
from hpcai.reduce.buckets.compression import BucketCompression as BucketCompression
from hpcai.reduce.buckets.compression import bucket_reducers as bucket_reducers
from hpcai.reduce.buckets.counting import Counting as Counting
from hpcai.reduce.buckets.counting import ExactCall as ExactCall
from hpcai.reduce.buckets.counting import Sent as Sent
from hpcai.reduce.buckets.counting import SilentRank as SilentRank
from hpcai.reduce.buckets.counting import bytes_between_nodes as bytes_between_nodes
from hpcai.reduce.buckets.counting import node_bytes as node_bytes
from hpcai.reduce.buckets.counting import sent_bytes as sent_bytes
from hpcai.reduce.buckets.residuals import ResidualSpan as ResidualSpan
from hpcai.reduce.buckets.traffic import scheduled_bytes as scheduled_bytes
from hpcai.reduce.engine import saved as saved
from hpcai.reduce.engine.engine import Caller as Caller
from hpcai.reduce.engine.engine import EngineState as EngineState
from hpcai.reduce.engine.engine import GradientEngine as GradientEngine
from hpcai.reduce.engine.engine import checked_codec as checked_codec
from hpcai.reduce.engine.gradient_arrays import GradientArrays as GradientArrays
from hpcai.reduce.engine.live import holders as holders
from hpcai.reduce.engine.saved import SavedReducer as SavedReducer
from hpcai.reduce.engine.saved import dealt as dealt
from hpcai.reduce.engine.saved import pack_spans as pack_spans
from hpcai.reduce.engine.saved import unpack_spans as unpack_spans
from hpcai.reduce.gradients import GradientReducer as GradientReducer
from hpcai.reduce.gradients import has_made_reducer as has_made_reducer
from hpcai.reduce.overlap import CORE_BYTE_S as CORE_BYTE_S
from hpcai.reduce.overlap import HANDOVER_S as HANDOVER_S
from hpcai.reduce.overlap import ThreadWork as ThreadWork
from hpcai.reduce.overlap import exposed_s as exposed_s
from hpcai.reduce.reducers import codec_table as codec_table
from hpcai.reduce.reducers.by_node import move_outside as move_outside
from hpcai.reduce.reducers.codec_table import CHOICES as CHOICES
from hpcai.reduce.reducers.codec_table import CODECS as CODECS
from hpcai.reduce.reducers.codec_table import UNCOMPRESSED as UNCOMPRESSED
from hpcai.reduce.reducers.codec_table import WITHOUT_RESIDUAL as WITHOUT_RESIDUAL
from hpcai.reduce.reducers.codec_table import by_name as by_name
from hpcai.reduce.reducers.codec_table import codec_by_name as codec_by_name
from hpcai.reduce.reducers.combine import ErrorFeedbackState as ErrorFeedbackState
from hpcai.reduce.reducers.combine import ScatterState as ScatterState
from hpcai.reduce.reducers.combine import by_gather as by_gather
from hpcai.reduce.reducers.combine import by_scatter as by_scatter
from hpcai.reduce.reducers.combine import by_sum as by_sum
from hpcai.reduce.reducers.combine import decode_into as decode_into
from hpcai.reduce.reducers.combine import error_feedback as error_feedback
from hpcai.reduce.reducers.combine import exact as exact
from hpcai.reduce.reducers.combine import owner_chunk as owner_chunk
from hpcai.reduce.reducers.combine import reduce_with_residual as reduce_with_residual
from hpcai.reduce.reducers.combine import total_residual as total_residual
from hpcai.reduce.reducers.integer_sum import integer_sum as integer_sum
from hpcai.reduce.reducers.policy import by_parts as by_parts
from hpcai.reduce.reducers.policy import policy as policy
from hpcai.reduce.reducers.power_sgd import ArraySpec as ArraySpec
from hpcai.reduce.reducers.power_sgd import Factors as Factors
from hpcai.reduce.reducers.power_sgd import power_sgd as power_sgd
from hpcai.reduce.reducers.reducer import Reduced as Reduced
from hpcai.reduce.reducers.reducer import Reducer as Reducer
from hpcai.reduce.reducers.reducer import chunks_of as chunks_of
from hpcai.reduce.reducers.reproducible import MAX_CONTRIBUTIONS as MAX_CONTRIBUTIONS
from hpcai.reduce.reducers.reproducible import exponent_of as exponent_of
from hpcai.reduce.reducers.reproducible import largest_magnitude as largest_magnitude
from hpcai.reduce.reducers.reproducible import reproducible as reproducible
from hpcai.reduce.reducers.reproducible import unit_for as unit_for
from hpcai.reduce.robust import RULES as RULES
from hpcai.reduce.verify import Fault as Fault
from hpcai.reduce.verify import digest as digest

__all__ = [
    "GradientReducer",
    "Reduced",
    "Reducer",
    "by_gather",
    "by_name",
    "by_parts",
    "by_scatter",
    "by_sum",
    "bytes_between_nodes",
    "error_feedback",
    "exact",
    "integer_sum",
    "policy",
    "power_sgd",
    "reproducible",
    "robust",
    "total_residual",
    "verify",
]
