# The long checks, which are no test file. `make release-check` and `make test-slow` run some of them, and each also runs alone.
# They need root, micromamba and the packages of .ci/run.
GCC_9 := $(abspath build/gcc-9)/bin/x86_64-conda-linux-gnu-g++
FUZZ_MINUTES ?= 30
SEED ?= 0
TORCH ?= 2.6.0 2.16.0
COMPILERS ?= $(GCC_9) clang++
FUZZ ?= 1:1000 2:9500 3:6500 4:4800 5:3900 6:3200 7:2700 8:2400  # ranks and collectives, each way
KILLS ?= 300
TORTURE = python -m tests.support.torture --seed $(SEED)

# Two hours on 2 cores. The gate comes first, since it tries README's commands before anything else is installed.
RELEASE_CHECKS := gate dist tsan torch-versions intel-test ucx-test lowest-test oldest-python newest-python \
    mpi-layouts newest-test slurm-24 zoo

# Tests of the kernels' callers, for `make asan`. Collectives run in shared memory on threads, and by the native executor on 3 processes.
CHECKED := tests/ops tests/data/test_svmlight.py tests/compress tests/reduce tests/optim tests/nn/test_arguments.py tests/nn/test_sequence.py \
    tests/comm/transport/shared_memory/test_node.py tests/comm/calls/test_collectives.py
SANITIZED = LD_PRELOAD="$$($(CXX) -print-file-name=libasan.so) $$($(CXX) -print-file-name=libstdc++.so)" \
    ASAN_OPTIONS=detect_leaks=0 UBSAN_OPTIONS=print_stacktrace=1 HPCAI_KERNELS=required HPCAI_CUPY=

.PHONY: release-check $(RELEASE_CHECKS) launches compilers asan volta-test numba-cuda-test gpu-histories cudnn-test \
    cuda-install-test resolve-test older-frameworks stock-programs fsdp-packages zoo-install zoo-resumes resume-checks \
    requeued-programs torch-suite deepspeed-test oracle-test big many-hosts fuzz fuzz-inputs serve-torture \
    torture torture-kills torture-freezes torture-strategies torture-histories coverage mutants mutants-kernels mutants-cuda

release-check: export HPCAI_KERNELS := required
release-check: export HPCAI_CUPY := required
release-check:  ## all that a release must pass; two hours, as root; logs in build/release-check
	@$(PYTHON) -m tests.support.in_turn build/release-check $(RELEASE_CHECKS)

with-openmpi-%: $(VENV)/frameworks openmpi-install
	+$(OPEN_MPI) $*

# The MPI tests on other numbers of ranks, and on two nodes.
mpi-layouts: $(VENV)/frameworks
	$(MAKE) MPI_RANKS="2 3" MPI_TESTS="not big" mpi-test
	HPCAI_RANKS_PER_NODE=2 mpirun -n 3 pytest -q tests/torch

# The tests that depend most on MPI and its launcher (MPI=openmpi).
LAUNCHING := tests/comm/jobs/test_shared_jobs.py tests/comm/watchdog/test_stall.py tests/train/test_command.py
launches: $(VENV)/dev-$(MPI)
	mpirun -n 4 pytest -q
	$(PYTEST) $(LAUNCHING) tests/test_pages.py::test_readme_runs tests/train/test_script.py tests/submit tests/stage tests/doctor tests/coupling tests/comm/transport/tls

# Intel MPI, in an environment of its own.
intel-test:
ifeq ($(MPI),intel)
	$(MAKE) MPI_RANKS="2 4" MPI_TESTS="not big" mpi-test
	$(PYTEST) tests/comm/jobs/test_shared_jobs.py
	pytest -q tests/submit/test_pbs.py -k after_the_warning
else
	$(MAKE) MPI=intel VENV=.venv-intel EXTRAS=test intel-test
endif

# Open MPI 4.1 with UCX, as many sites have it, under the lowest versions that pyproject.toml allows.
SITE_MPI := $(abspath build/openmpi-4.1)
LOWEST := $(abspath build/lowest)
# cupy needs a newer numpy, so the GPU tests are skipped.
AT_SITE := PATH=$(LOWEST)/bin:$(SITE_MPI)/bin:$$PATH OMPI_MCA_rmaps_base_oversubscribe=1 HPCAI_CUPY=
OVER_UCX := $(AT_SITE) OMPI_MCA_pml=ucx OMPI_MCA_pml_ucx_tls=any OMPI_MCA_pml_ucx_devices=any

ucx-test: $(LOWEST)/installed
	$(OVER_UCX) mpirun -n 4 pytest -q
	$(OVER_UCX) $(PYTEST) $(LAUNCHING) tests/comm/launch/test_sites.py

lowest-test: $(LOWEST)/installed
	$(AT_SITE) $(PYTEST) -m "not slow"
	$(AT_SITE) mpirun -n 2 pytest -q -m "not slow"

$(LOWEST)/installed: $(SOURCES)
	test -d $(SITE_MPI) || micromamba create -qy -p $(SITE_MPI) -c conda-forge 'openmpi=4.1.6=h*' ucx
	$(PYTHON) -m venv $(LOWEST)
	ln -sf $(SITE_MPI)/bin/mpirun $(LOWEST)/bin
	$(PYTHON) -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' \
	    | sed 's/>=/==/' > $(LOWEST)/versions.txt
	$(AT_SITE) OMPI_CC=gcc CFLAGS=-O0 MPICC=mpicc pip install -q --no-cache-dir --no-binary mpi4py -c $(LOWEST)/versions.txt mpi4py
	$(AT_SITE) pip install -q -c $(LOWEST)/versions.txt -e '.[test,serve,encrypt]'
	touch $@

# The newest versions of all packages, as users get them without constraints.txt.
# Also of pip: several packages of the extra `dev` conflict in their newest versions, and pip 23.0 finds no solution in half an hour.
newest-test:
	$(PYTHON) -m venv --clear build/newest
	build/newest/bin/pip install -q --upgrade pip
	$(MAKE) LOCK= VENV=build/newest build/newest/frameworks test mpi-test promise-test

# README's two commands on the oldest and the newest Python.
oldest-python: VERSION := 3.11
newest-python: VERSION := 3.15
oldest-python newest-python: FOLDER = $(abspath build/$@)
oldest-python newest-python: export HPCAI_CUPY :=
oldest-python newest-python:
	test -d $(FOLDER) || micromamba create -qy -p $(FOLDER) -c conda-forge python=$(VERSION) pip
	$(MAKE) PYTHON=$(FOLDER)/bin/python VENV=$(FOLDER)/venv train test

# Wheels from several compilers, and the kernels' tests on each (COMPILERS="g++-9 clang++ aarch64").
compilers: $(VENV)/dev-$(MPI) $(filter $(GCC_9),$(COMPILERS))
	$(if $(filter clang++,$(COMPILERS)),command -v clang++ || apt-get install -y -q --no-install-recommends clang)
	tests/support/compilers.sh $(COMPILERS)

$(GCC_9):
	micromamba create -qy -p $(abspath build/gcc-9) -c conda-forge gxx_impl_linux-64=9.4.0 sysroot_linux-64=2.17

# Tests of the kernels' callers with AddressSanitizer and UBSan, in a copy of the tree.
asan: $(VENV)/dev-$(MPI)
	pip install -q 'nanobind>=2.4' 'cmake>=3.19' ninja
	cmake -G Ninja -S . -B build/asan/kernels -DHPCAI_SANITIZE=ON -DCMAKE_BUILD_TYPE=Release -DPython_EXECUTABLE="$$(command -v python)"
	cmake --build build/asan/kernels
	rm -rf build/asan/tree && mkdir build/asan/tree && cp -rp hpcai tests bench pyproject.toml build/asan/tree
	rm -f build/asan/tree/hpcai/_native*.so && cp build/asan/kernels/_native*.so build/asan/tree/hpcai
	cd build/asan/tree && $(SANITIZED) pytest -n 2 --timeout 600 -k "not test_collectives or node" $(CHECKED)
	cd build/asan/tree && mpirun -n 3 env $(SANITIZED) pytest -q tests/comm/executors/test_executors.py \
	    $(patsubst %,tests/comm/calls/test_%.py,fuzz out_of_place message kernel_threads)

# The node's collectives with ThreadSanitizer, on ranks that are threads.
tsan:
	cmake -S . -B build/tsan -DHPCAI_HARNESS=ON -DCMAKE_CXX_FLAGS="-fsanitize=thread -Wno-tsan -g"
	cmake --build build/tsan -j 2
	setarch -R build/tsan/harness 200

# The CUDA kernels compiled for V100, by the NVRTC of CUDA 12.
volta-test: $(VENV)/dev-$(MPI)
	pip install -q --upgrade --no-deps --target build/nvrtc12 nvidia-cuda-nvrtc-cu12
	PYTHONPATH=build/nvrtc12 pytest -q tests/cuda/test_nvidia.py -k volta

# The example of a codec in Numba CUDA: compiled by numba-cuda, and run by its simulator.
numba-cuda-test: $(VENV)/dev-$(MPI)
	pip install -q --upgrade --no-deps --no-compile --target build/numba-cuda 'numba-cuda==0.30.*' 'cuda-bindings==13.5.*' \
	    'cuda-core==1.3.*' cuda-pathfinder 'nvidia-nvvm==13.0.*' 'nvidia-nvjitlink==13.0.*' 'nvidia-cuda-runtime==13.0.*'
	PYTHONPATH=$(abspath build/numba-cuda) pytest -q tests/compress/test_numba_cuda.py

# Missing waits between streams: 1,000 random histories, 100 on processes, then each wait dropped (SEED).
gpu-histories: $(VENV)/dev-$(MPI)
	python -m tests.support.histories --first $(SEED) --count 1000 --plant
	mpirun -n 4 python -m tests.support.histories --first $(SEED) --count 100

# The real cuDNN plans hpcai's graphs, without a GPU (1.7 GB).
cudnn-test: $(VENV)/dev-$(MPI)
	test -d build/cudnn || pip install -q --no-deps --target build/cudnn nvidia-cudnn-frontend nvidia-cudnn-cu13 nvidia-cublas nvidia-cuda-nvrtc cuda-bindings
	pytest -q tests/cuda/test_real_cudnn.py

# The documented extras for GPUs, without the system's CUDA: each library loads (4 GB at a time).
cuda-install-test:
	for cuda in 13 12; do \
	    $(PYTHON) -m venv --clear build/cuda-install && \
	    build/cuda-install/bin/pip install -q --no-compile -e ".[$(MPI),cuda$$cuda,cudnn$$cuda]" && \
	    build/cuda-install/bin/python -m tests.support.cuda_libraries || exit 1; \
	done
	rm -rf build/cuda-install

# Each documented install that brings CUDA resolves to one CUDA, by the newest pip and uv. They read only metadata.
resolve-test: $(VENV)/dev-$(MPI)
	$(PYTHON) -m venv --clear build/resolvers
	build/resolvers/bin/pip install -q --upgrade pip uv
	RESOLVERS=$(abspath build/resolvers/bin) pytest -q -n 4 tests/test_install.py -k resolves

# The backend under other versions of PyTorch (TORCH="2.6.0 2.16.0"), each installed into build/.
torch-versions: $(VENV)/dev-$(MPI)
	for version in $(TORCH); do \
	    folder=$(abspath build)/torch-$$version && packages=$$folder/lib/python$$(python -c 'import sys; print("%d.%d" % sys.version_info[:2])'); \
	    test -d $$packages/site-packages/torch || \
	        micromamba create -qy --no-pyc -p $$folder -c conda-forge "pytorch=$$version=cpu_generic*" python=$${packages##*python} 2>/dev/null || \
	        uv pip install -q --target $$packages/site-packages torch==$$version || exit 1; \
	    PYTHONPATH=$$packages/site-packages mpirun -n 2 pytest -q $(patsubst %,tests/torch/test_%.py,group training hooks like_gloo collectives batch_norm) || exit 1; \
	    PYTHONPATH=$$packages/site-packages mpirun -n 2 pytest -q tests/torch/test_background.py -k power_sgd || exit 1; \
	    test $$version = 2.6.0 || PYTHONPATH=$$packages/site-packages pytest -q -m promise tests/torch/test_sharded.py || exit 1; \
	done

# The tables of preempted set-ups on older frameworks.
INTO = pip install -q --no-compile --no-deps --upgrade --target
older-frameworks: $(VENV)/frameworks
	$(INTO) build/older-frameworks 'lightning==2.4.*' 'transformers==4.57.*' 'huggingface_hub<1' 'tokenizers==0.22.*'
	PYTHONPATH=$(abspath build/older-frameworks) $(PYTEST) --dist loadfile -p no:huggingface_hub $(patsubst %,tests/torch/test_%_resumes.py,lightning trainer gpu)

# The verdict of --check-resume on each set-up of Lightning and Trainer, against a real preemption.
resume-checks: $(VENV)/frameworks
	RESUME_CHECKS=1 pytest -q -rfEP tests/torch/test_resume_verdicts.py

# LightningCLI and TRL's own script, preempted under Slurm.
stock-programs: $(VENV)/frameworks
	$(INTO) build/stock-programs 'jsonargparse>=4.39,<5' docstring-parser typeshed-client importlib-resources \
	    trl==1.21.0 datasets==5.2.0 dill multiprocess
	PYTHONPATH=$(abspath build/stock-programs) $(PYTEST) -k "stock or trl" tests/torch/test_preemption.py tests/torch/test_trainer_resumes.py

# MONAI, and TRL with PEFT, under FSDP2 on two pretended nodes, against torchrun.
fsdp-packages: $(VENV)/frameworks
	$(INTO) build/fsdp-packages monai==1.6.2 trl==1.21.0 datasets==5.2.0 dill multiprocess
	PYTHONPATH=$(abspath build/fsdp-packages) pytest -q -k monai tests/torch/test_sharded.py

# Public packages, started by their own commands, against torchrun (ZOO="nequip monai").
zoo: zoo-install
	ZOO="$(ZOO)" pytest -q -rfEP tests/zoo

# The verdict of --check-resume on each of these packages (ZOO="nequip monai").
zoo-resumes: zoo-install
	ZOO_RESUMES="$(ZOO)" pytest -q -rfEP tests/zoo/test_resumes.py

zoo-install: $(VENV)/frameworks
	test -x $(VENV)/bin/uv || $(INSTALL) uv
	python -m tests.zoo.install $(ZOO)

# Unedited chemprop, GROMACS and LAMMPS, each through three requeues of a real Slurm.
requeued-programs: $(VENV)/frameworks
	$(MAKE) zoo-install ZOO=chemprop
	test -x build/gromacs/bin/gmx || micromamba create -qy -p $(abspath build/gromacs) -c conda-forge 'gromacs=2026.3=nompi_h*'
	test -x build/lammps/bin/lmp || micromamba create -qy -p $(abspath build/lammps) -c conda-forge 'lammps=2025.07.22=cpu_*_mpi_openmpi_*'
	REQUEUED_PROGRAMS=1 pytest -q -rfEP tests/zoo/test_unedited.py

# Preemptions and requeues on Slurm 24.11, which is unpacked into build/.
slurm-24: $(VENV)/frameworks
	tests/support/submit/slurm_24.sh build/slurm-24 pytest -q tests/submit/test_preemption.py

# PyTorch's own tests of torch.distributed, on this backend and RANKS ranks (installs torch).
torch-suite: $(VENV)/dev-$(MPI)
	pip install -q torch==2.13.0 expecttest
	python -m tests.torch.suite --ranks $(RANKS)

# DeepSpeed's ZeRO and tensor-parallel inference, against Gloo. It compiles a kernel, which takes two minutes.
deepspeed-test: $(VENV)/frameworks
	pip install -q deepspeed ninja
	pytest -q tests/torch/test_deepspeed.py

# Comparisons with scikit-learn, librosa, Opacus, ByzFL, datasets, webdataset and published models.
oracle-test: $(VENV)/frameworks
	pip install -q scikit-learn librosa opacus langchain-openai
	pip install -q datasets webdataset s3fs  # datasets may need an older fsspec, and s3fs must match that
	pip install -q --no-deps byzfl==0.0.11
	HPCAI_PRETRAINED=1 $(PYTEST) \
	    $$(grep -rlE --include='test_*.py' 'sklearn|librosa|opacus|langchain|byzfl|"datasets"|webdataset|HPCAI_PRETRAINED' tests)

# More than 2**31 elements; needs 20 GiB of memory.
big: $(VENV)/dev-$(MPI)
	mpirun -n 2 pytest -m big --timeout 600

# 64 ranks on 8 network namespaces: train, stop, resume on 30, freeze a host (MPI=openmpi, root).
many-hosts: $(VENV)/dev-$(MPI)
	RANKS_PER_HOST=8 pytest -rP --timeout 1800 tests/train/test_many_hosts.py tests/comm/watchdog/test_frozen_host.py

# Random collectives on 1 to 8 ranks, on one node and on several: with cross-memory attach, without it, and by messages alone.
fuzz: $(VENV)/dev-$(MPI)
	for pair in $(FUZZ); do for way in HPCAI_REACH=1 HPCAI_REACH=0 HPCAI_NODE=0; do \
	    env $$way HPCAI_FUZZ=$${pair#*:} HPCAI_FUZZ_SEED=$(SEED) mpirun -n $${pair%:*} pytest -q -rP tests/comm/calls/test_fuzz.py tests/comm/executors/test_executors.py -k 'numpy or same_bytes' || exit 1; \
	done; done

# 20,000 damaged and odd files of data, options and checkpoints, and batch scripts (FUZZ_MINUTES, SEED).
fuzz-inputs: $(VENV)/dev-$(MPI)
	python -m tests.support.fuzz_inputs --minutes $(FUZZ_MINUTES) --seed $(SEED)

# Ranks killed and frozen in runs and collectives (MPI=openmpi), and while checkpoints are written.
torture: $(if $(filter openmpi,$(MPI)),torture-kills torture-freezes torture-strategies) torture-histories

torture-kills: $(VENV)/dev-$(MPI)
	$(TORTURE) --kills $(KILLS)
	$(TORTURE) --kills $$(($(KILLS) / 3)) --nodes --int8

torture-freezes: $(VENV)/dev-$(MPI)
	$(TORTURE) --freeze $$(($(KILLS) / 5))

torture-strategies: $(VENV)/dev-$(MPI)
	$(TORTURE) --kills $$(($(KILLS) / 10)) --replicas
	$(TORTURE) --kills $$(($(KILLS) / 3)) --servers async --upon 0.3

torture-histories: $(VENV)/dev-$(MPI)
	HPCAI_TORTURE=$(KILLS) pytest tests/comm/jobs/test_killed.py --timeout 7200
	HPCAI_TORTURE=$(KILLS) pytest tests/comm/transport/shared_memory/test_node_failures.py -k histories
	HPCAI_TORTURE=$(KILLS) pytest tests/checkpoint/test_format.py -k kill --timeout 1800
	HPCAI_TORTURE=$$(($(KILLS) / 5)) $(PYTEST) tests/run/test_histories.py --timeout 7200

# Servers: 100 ranks killed, 100 frozen, 1,000 clients that hang up, ten minutes of overload.
serve-torture: $(VENV)/dev-$(MPI)
	python -m tests.tools.serve.torture
	HPCAI_TORTURE=1000 pytest tests/tools/serve/test_server.py -k hang_up --timeout 600

# Sdist and wheels into dist/, each tried in an empty environment (PYTHONS="python3.12 ..."; default: all installed).
dist:
	$(PYTHON) -m tests.support.dist $(PYTHONS)

# The tests of the tests.

coverage: ci-install  ## the branch coverage of .ci/run, by package
	python -m tests.support.mutants --sample 0

mutants: ci-install  ## how many of 60 faults in the core its tests catch (SEED)
	python -m tests.support.mutants --workers 2 --seed $(SEED)

# Faults planted by hand in the C++ kernels; half an hour.
mutants-kernels: $(VENV)/dev-$(MPI)
	pip install -q nanobind cmake
	python -m tests.support.mutants.kernels

# The same for the CUDA kernels, on their emulator: each barrier, each mask, and more.
mutants-cuda: $(VENV)/dev-$(MPI)
	python -m tests.support.mutants.cuda
