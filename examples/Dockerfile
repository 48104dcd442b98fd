# The image for kubernetes.yaml and kubeflow.yaml. This file has not been built or run.
# With your train.py in the root of the repository, run there:
#   docker build --file examples/Dockerfile --tag your-image .
FROM python:3.15-slim

# torch.compile builds its kernels with a C compiler on GPUs, and with a C++ compiler on CPUs.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*

# The newest release that shoal is tested with. Run `shoal doctor --gpus` in the image before you train.
ARG TORCH_VERSION=2.16.*
# PyPI's torch includes CUDA. For CPUs, pass --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu
ARG TORCH_INDEX=https://pypi.org/simple
RUN pip install --no-cache-dir --index-url "$TORCH_INDEX" "torch==$TORCH_VERSION"

COPY pyproject.toml README.md LICENSE /opt/shoal/
COPY src /opt/shoal/src
# Add your script's own requirements here.
RUN pip install --no-cache-dir '/opt/shoal[report,bucket]'

WORKDIR /app
COPY train.py .
