# shellcheck shell=bash
# Makes the guest of scripts/system/try-helm a Kubernetes node. SSH on a serial port carries the connections between it and the API server.
set -euo pipefail
[[ ${BOOT:-} == kubelet && -e /dev/virtio-ports/ssh ]] || { echo "this runs only in the guest of scripts/system/try-helm" >&2 && exit 1; }
until ip address show lo | grep -q 10.0.0.11; do sleep 1; done
mkdir -p /run/sshd /etc/cni/net.d /volumes/{1..7}
/usr/sbin/sshd -i -f /dev/null -o AuthorizedKeysFile=/mnt/ssh.pub -o StrictModes=no -o GatewayPorts=yes <>/dev/virtio-ports/ssh >&0 &

cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.1.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/shop:1"
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
cat >/etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
localStorageCapacityIsolation: false
runtimeRequestTimeout: 10m
clusterDNS: [10.0.0.11]
clusterDomain: cluster.local
END
printf '. {\n kubernetes cluster.local {\n kubeconfig /mnt/kubeconfig local\n }\n}\n' >/etc/Corefile
modprobe nf_conntrack
systemctl restart containerd
for image in /mnt/*.tar; do ctr -n k8s.io images import "$image"; done
systemd-run --unit coredns -p Restart=always /mnt/coredns -conf /etc/Corefile
systemd-run --unit kube-proxy /mnt/kube-proxy --kubeconfig /mnt/kubeconfig
systemd-run --unit kubelet /mnt/kubelet --kubeconfig /mnt/kubeconfig --config /etc/kubelet.yaml --node-ip 10.0.0.11
