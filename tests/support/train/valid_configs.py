"""Valid config files of all shapes, which the fuzzer mutates (make fuzz-inputs)."""

VALID = (
    "lr: 0.1\n",
    "data: digits\nmodel: softmax\noptimizer: sgd\nlr: 1e-2\nsteps: 3\n",
    "model: mlp\n"
    "hidden: [64, 32]\n"
    "activation: gelu\n"
    "batch: 37\n"
    "epochs: 2\n"
    "seed: 18446744073709551615\n",
    "hidden: 1024,1024\nclip: .5\nweight_decay: 1E-4\nschedule: cosine\nwarmup: 5\n",
    "hidden: []\noptimizer: momentum\nmomentum: 0.0\ndecay_steps: 10\nschedule: step\n",
    "model: cnn\nchannels: 4\ndtype: bf16\nreduction: sum\n",
    "# a comment\n---\noverlap: no\nelastic: off\nresume: no\nplot: false\nrecompute: 'no'\n...\n",
    "compress: topk:0.01\n"
    "compress_layers: {linear1.*: none, 'conv*': int4}\n"
    "compress-warmup: 10\n"
    "compress-smallest: 0\n",
    "compress: int8\n"
    "compress_layers: linear1.*=none,conv*=int4\n"
    "no_error_feedback: yes\n"
    "bucket_bytes: 4096\n",
    "compress: reproducible\ngrain: 16\nbatch: 128\n",
    "data: text:shakespeare.txt\n"
    "layers: 2\n"
    "width: 32\n"
    "heads: 4\n"
    "context: 16\n"
    "norm: rms\n"
    "tied: true\n"
    "dropout: 0.1\n"
    "sample: 20\n",
    "data: text:a.txt\n"
    "mesh: dp=2,tp=2,pp=2\n"
    "pipeline: interleaved\n"
    "chunks: 2\n"
    "micro_batches: 8\n"
    "zero: 1\n"
    "trace: t.json\n",
    "data: csv:table.csv\nlabel: y\nignore:\n- a\n- b c\nmodel: softmax\nrun: runs/é ü\n",
    "data: 'npz:a: b.npz'\nlabel: null\nmetrics: ~\ntrace:\nrun: \"runs/x\"\n",
    "zero: 2\n"
    "elastic: shrink\n"
    "spares: 1\n"
    "redundancy: 1\n"
    "stall_timeout: 12.5\n"
    "signals: USR1,TERM\n"
    "keep: 3\n",
    "signals: [usr1, SIGHUP]\n"
    "checkpoint_steps: 0\n"
    "checkpoints: s3://bucket/run\n"
    "resume: auto\n"
    "algorithm: ring\n",
    "signals: none\nhidden: &widths [8, 8]\nchannels: *widths\n",
    "{lr: 0.1, batch: 64, hidden: [3, 4]}\n",
    "\ufefflr: 0.1\r\nbatch: 64\r\n",
)
