# Gives the nodes of compose.yaml access to this machine's NVIDIA GPUs. It requires the NVIDIA container toolkit.
#
#   CUDA=cu132 TORCH_INDEX_URL=... docker compose -f docker/compose.yaml -f docker/compose.cuda.yaml up --build
#
# Each node uses one GPU, by default the freest. To spread them, set ATOLL_DEVICE_1=cuda:0 ATOLL_DEVICE_2=cuda:1 and so on.
x-gpu: &gpu
  deploy:
    resources:
      reservations:
        devices:
          - driver: nvidia
            count: all
            capabilities: [gpu]

services:
  node-1:
    <<: *gpu
    environment:
      ATOLL_GPUS: "1"
      ATOLL_DEVICE: ${ATOLL_DEVICE_1:-${ATOLL_DEVICE:-auto}}
  node-2:
    <<: *gpu
    environment:
      ATOLL_GPUS: "1"
      ATOLL_DEVICE: ${ATOLL_DEVICE_2:-${ATOLL_DEVICE:-auto}}
  node-3:
    <<: *gpu
    environment:
      ATOLL_GPUS: "1"
      ATOLL_DEVICE: ${ATOLL_DEVICE_3:-${ATOLL_DEVICE:-auto}}
  node:
    <<: *gpu
    environment:
      ATOLL_GPUS: "1"
      ATOLL_DEVICE_4: ${ATOLL_DEVICE_4:-}
      ATOLL_DEVICE_5: ${ATOLL_DEVICE_5:-}
      ATOLL_DEVICE_6: ${ATOLL_DEVICE_6:-}
      ATOLL_DEVICE_7: ${ATOLL_DEVICE_7:-}
      ATOLL_DEVICE_8: ${ATOLL_DEVICE_8:-}
