# One image for bootstrap peers and nodes.
#
#   docker build -f docker/Dockerfile -t atoll:local .
#
# Build arguments, all empty by default (docs/reference/containers.md has examples):
#   PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_FIND_LINKS   pip's settings for your own package index
#   TORCH_INDEX_URL   an extra index that is used only for PyTorch, such as the one for CPU builds or a CUDA version
#   CUDA              the suffix of a PyTorch build, such as cu132. Leave it empty for the CPU, where any build works.
ARG PYTHON=3.15

FROM python:${PYTHON}-slim AS requirements
# This separate stage keeps the dependency layers cached until the list of dependencies changes.
COPY pyproject.toml /tmp/
RUN python3 -c 'import tomllib; print(*tomllib.load(open("/tmp/pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' \
    >/tmp/requirements.txt

FROM python:${PYTHON}-slim AS wheel
ARG PIP_INDEX_URL=""
ARG PIP_EXTRA_INDEX_URL=""
ARG PIP_FIND_LINKS=""
WORKDIR /source
COPY pyproject.toml setup.py README.md LICENSE ./
COPY src src
COPY protocol protocol
COPY node node
COPY organiser organiser
COPY bootstrap bootstrap
COPY cli cli
RUN python3 -m pip wheel --no-cache-dir --no-deps --wheel-dir /wheels .

FROM python:${PYTHON}-slim
ARG PIP_INDEX_URL=""
ARG PIP_EXTRA_INDEX_URL=""
ARG PIP_FIND_LINKS=""
ARG TORCH_INDEX_URL=""
ARG CUDA=""
ENV PATH=/opt/atoll/bin:$PATH \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PYTHONUNBUFFERED=1

# PyTorch gets its own layer, because it makes up most of the image and rarely changes.
COPY constraints.txt /tmp/
RUN python3 -m venv /opt/atoll \
    && version="$(sed -n 's/^torch==//p' /tmp/constraints.txt)" \
    && pip install --no-cache-dir -c /tmp/constraints.txt ${TORCH_INDEX_URL:+--extra-index-url "$TORCH_INDEX_URL"} \
    "torch==${version}${CUDA:++$CUDA}"
# Every GPU build, including the default one, comes with Triton. For --compile, it needs a compiler at run time.
RUN if python3 -c 'import triton' 2>/dev/null; then \
    apt-get update && apt-get install -y --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=requirements /tmp/requirements.txt /tmp/
RUN pip install --no-cache-dir -c /tmp/constraints.txt -r /tmp/requirements.txt

# The unprivileged user owns only the state folders, the cache and the folder of the run address. A new volume takes
# its owner from the folder that it is mounted on, so every mount point of each release's compose.yaml exists here.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /state --shell /usr/sbin/nologin atoll \
    && install -d -o atoll -g atoll -m 750 /state /cache /run/atoll /nodes /nodes/node-1 /nodes/node-2 /nodes/node-3
COPY --from=wheel /wheels /tmp/wheels
RUN pip install --no-cache-dir --no-deps --no-index /tmp/wheels/*.whl
COPY docker/entrypoint.sh /usr/local/bin/atoll-entrypoint
COPY docker/probe.py /usr/local/lib/atoll-probe.py

USER 10001:10001
WORKDIR /state
# atoll writes only to /state and /tmp, so the root file system may be read-only. Downloaded models and data are cached
# in the volume, where they survive the container. So are compiled kernels, which could not be loaded from a /tmp that
# Docker mounts with noexec.
ENV ATOLL_STATE=/state \
    ATOLL_CACHE=/state/cache/atoll \
    HF_HOME=/state/cache/huggingface \
    TORCHINDUCTOR_CACHE_DIR=/state/cache/inductor \
    HOME=/state \
    MPLCONFIGDIR=/tmp/matplotlib
VOLUME ["/state"]
EXPOSE 31330/tcp

# A running process is not enough: a healthy node has taken part in the run within ATOLL_HEALTHY_WITHIN seconds.
HEALTHCHECK --interval=30s --timeout=20s --start-period=300s --retries=3 \
    CMD ["atoll-entrypoint", "health"]
ENTRYPOINT ["atoll-entrypoint"]
CMD ["node"]
