import{G as r,S as n,c as o}from"./chunk-2ERTX3NU.js";function p(t){let e=Math.floor(t/1e3);return r(n,{seconds:o.parse(e),nanos:(t-e*1e3)*1e6})}export{p as a};
