"""With this folder on the path, `import cudnn` gives a stand-in for cuDNN's Python frontend.

It runs a graph by numpy on the simulated GPU, and reads each tensor by its declared strides. It
follows NVIDIA's documentation of each node, and shares no code with hpcai's references.
"""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
from ml_dtypes import bfloat16

from tests.standin.simulated import calls, machine, memory

data_type = SimpleNamespace(HALF=np.float16, BFLOAT16=bfloat16, FLOAT=np.float32)
heur_mode = SimpleNamespace(A="A", FALLBACK="FALLBACK")
numerical_note = SimpleNamespace(NONDETERMINISTIC="NONDETERMINISTIC")

executed: list[tuple[str, int, int]] = []
"""The name, the bytes of the tensors and the arithmetic operations of each graph that has run."""


class cudnnGraphNotSupportedError(Exception):
    """As the frontend's."""


def create_handle():
    return SimpleNamespace(stream=0, device=machine.device())


def set_stream(handle, stream):
    handle.stream = stream


class Tensor:
    def __init__(self, dim=None, stride=None, data_type=None):
        self.dim, self.stride, self.data_type = dim, stride, data_type
        self.is_output = False

    def set_output(self, is_output):
        self.is_output = is_output
        return self

    def set_dim(self, dim):
        self.dim = dim
        return self

    def set_stride(self, stride):
        self.stride = stride
        return self

    def set_data_type(self, data_type):
        self.data_type = data_type
        return self

    def at(self, address):
        return memory.array_at(address, self.data_type, tuple(self.dim), tuple(self.stride))


class pygraph:
    def __init__(self, io_data_type, intermediate_data_type, compute_data_type, handle):
        self._inputs = []
        self._nodes = []
        self._name = ""
        self._count_operations = None

    def tensor(self, dim, stride, data_type):
        self._inputs.append(Tensor(dim, stride, data_type))
        return self._inputs[-1]

    def _node(self, function, inputs, count=1):
        outputs = [Tensor() for _ in range(count)]
        self._nodes.append((function, inputs, outputs))
        return outputs

    def _main_node(self, name, count_operations, *node):
        self._name = name
        self._count_operations = count_operations
        return self._node(*node)

    def sdpa(self, q, k, v, generate_stats, **mask):
        def attend(q, k, v):
            scores = _scores(q, k, **mask)
            stats = np.logaddexp.reduce(scores, axis=3, keepdims=True)
            return np.exp(scores - stats) @ _repeated(v, q), stats

        assert generate_stats
        _require_heads(q, k, v)
        return self._main_node("sdpa", lambda: _causal_work(q, 2), attend, (q, k, v), 2)

    def sdpa_backward(self, q, k, v, o, dO, stats, **mask):
        def gradients(q, k, v, o, do, stats):
            p = np.exp(_scores(q, k, **mask) - stats)
            dp = do @ _repeated(v, q).swapaxes(2, 3)
            ds = p * (dp - (do * o).sum(3, keepdims=True)) * mask["attn_scale"]
            dk, dv = ds.swapaxes(2, 3) @ q, p.swapaxes(2, 3) @ do
            by_group = (len(k), k.shape[1], -1, *k.shape[2:])
            return ds @ _repeated(k, q), dk.reshape(by_group).sum(2), dv.reshape(by_group).sum(2)

        _require_heads(q, k, v, o, dO)
        inputs = q, k, v, o, dO, stats
        return self._main_node("sdpa_backward", lambda: _causal_work(q, 5), gradients, inputs, 3)

    def conv_fprop(self, image, weight, **sides):
        def convolve(x, w):
            y = np.zeros(_output_dim(x.shape, w.shape, **sides))
            for outputs, taps, window in _terms(_padded(x, **sides), w, y, **sides):
                y[:, outputs] += np.einsum("nchw,kc->nkhw", window, taps)
            return [y]

        def work():
            return _convolution_work(_output_dim(image.dim, weight.dim, **sides), weight.dim)

        return self._main_node("conv_fprop", work, convolve, (image, weight))[0]

    def conv_dgrad(self, loss, filter, **sides):
        def gradient(dy, w):
            padded = _padded(np.zeros(dx.dim), **sides)
            for outputs, taps, window in _terms(padded, w, dy, **sides):
                window += np.einsum("nkhw,kc->nchw", dy[:, outputs], taps)
            top, left = sides["padding"]
            return [padded[:, :, top : top + dx.dim[2], left : left + dx.dim[3]]]

        work = lambda: _convolution_work(loss.dim, filter.dim)  # noqa: E731
        (dx,) = self._main_node("conv_dgrad", work, gradient, (loss, filter))
        return dx

    def conv_wgrad(self, image, loss, **sides):
        def gradient(x, dy):
            w = np.zeros(dw.dim)
            for outputs, taps, window in _terms(_padded(x, **sides), w, dy, **sides):
                taps += np.einsum("nkhw,nchw->kc", dy[:, outputs], window)
            return [w]

        work = lambda: _convolution_work(loss.dim, dw.dim)  # noqa: E731
        (dw,) = self._main_node("conv_wgrad", work, gradient, (image, loss))
        return dw

    def bias(self, input, bias):
        return self._node(lambda x, b: [x + b], (input, bias))[0]

    def _accept(self, *arguments):
        pass

    validate = build_operation_graph = create_execution_plans = _accept
    deselect_numeric_notes = check_support = build_plans = _accept

    def get_workspace_size(self):
        return 256

    def execute(self, addresses, workspace, handle):
        assert handle.device == machine.device()
        assert not any(address % 16 for address in (*addresses.values(), workspace))

        def work():
            memory.array_at(workspace, np.uint8, (self.get_workspace_size(),))[:] = 255
            values = {x: x.at(addresses[x]).astype(np.float64) for x in self._inputs}
            for function, inputs, outputs in self._nodes:
                with np.errstate(all="ignore"):
                    values.update(zip(outputs, function(*map(values.get, inputs)), strict=True))
                    for x in filter(lambda x: x.is_output, outputs):
                        assert list(values[x].shape) == x.dim
                        x.at(addresses[x])[...] = values[x]

        nbytes = sum(math.prod(x.dim) * np.dtype(x.data_type).itemsize for x in addresses)
        executed.append((self._name, nbytes, self._count_operations()))
        calls.note("kernel", f"cudnn_{self._name}", nbytes)
        if not calls.dry:
            machine.launch_queue(handle.stream).give(work)


def _require_heads(*tensors):
    if any(x.dim[3] % 8 or x.stride[3] != 1 for x in tensors):
        raise cudnnGraphNotSupportedError("hidden_dim should be multiple of 8")


def _repeated(kv, q):
    """Return keys or values for each head of the queries."""
    return kv.repeat(q.shape[1] // kv.shape[1], axis=1)


def _scores(q, k, attn_scale, diagonal_band_left_bound, diagonal_band_right_bound):
    row, column = np.ogrid[: q.shape[2], : k.shape[2]]
    is_masked = column > row + diagonal_band_right_bound
    if diagonal_band_left_bound is not None:
        is_masked |= column <= row - diagonal_band_left_bound
    return np.where(is_masked, -np.inf, attn_scale * q @ _repeated(k, q).swapaxes(2, 3))


def _causal_work(q, matmuls):
    return matmuls * math.prod(q.dim) * q.dim[2]


def _convolution_work(output_dim, filter_dim):
    return 2 * math.prod(output_dim) * math.prod(filter_dim[1:])


def _output_dim(image, weight, padding, stride, dilation):
    assert dilation == [1, 1]
    sides = zip(image[2:], weight[2:], padding, stride, strict=True)
    return [image[0], weight[0], *((n + 2 * pad - k) // step + 1 for n, k, pad, step in sides)]


def _padded(x, padding, **_):
    return np.pad(x, [(0, 0), (0, 0), *((pad, pad) for pad in padding)])


def _terms(padded, w, y, stride, **_):
    """Yield for each group and tap: its outputs, and views of its weights and of its pixels."""
    channels = w.shape[1]
    per_group = len(w) // (padded.shape[1] // channels)
    for group, row, column in np.ndindex(len(w) // per_group, *w.shape[2:]):
        outputs = slice(group * per_group, (group + 1) * per_group)
        pixels = padded[:, group * channels : (group + 1) * channels]
        window = pixels[:, :, row :: stride[0], column :: stride[1]]
        yield outputs, w[outputs, :, row, column], window[:, :, : y.shape[2], : y.shape[3]]
